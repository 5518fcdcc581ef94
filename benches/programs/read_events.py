"""``read_events.py EVENTS DELIVERIES`` prints the seconds to read that many events, and to deliver webhook messages."""

import http.server
import json
import queue
import sys
import threading
import time

import blixard

app = blixard.App("events", installed=True)
arrivals: queue.Queue[float] = queue.Queue()


@app.job
def ignore(number: int) -> None:
    pass


class Receiver(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(204)
        self.end_headers()
        arrivals.put(time.perf_counter())


def time_reading(count: int) -> float:
    ignore.submit_batch(range(count))
    started = time.perf_counter()
    if sum(1 for _ in app.client.stream_events(after=0, follow=False)) != count:
        raise RuntimeError("events are missing")
    return time.perf_counter() - started


def time_deliveries(count: int) -> float:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{receiver.server_port}/"
        app.client.webhooks.add(blixard.AddWebhookRequest(name="bench", url=url, events=(blixard.EventType.SUBMITTED,)))
        ignore.submit_batch(range(-count, 0))
        times = [arrivals.get(timeout=60) for _ in range(count)]
        receiver.shutdown()
    return times[-1] - times[0]


if __name__ == "__main__":
    events, deliveries = map(int, sys.argv[1:])
    print(json.dumps({"read": time_reading(events), "deliver": time_deliveries(deliveries)}))
