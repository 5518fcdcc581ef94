"""An ordinary Celery application. Its tasks and signal receivers append lines to the file ``events``."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
import types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celery import Celery, bootsteps, chord, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from celery.worker import strategy
from celery.worker.control import control_command
from celery.worker.request import Request

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
if os.environ.get("WITH_BEAT"):
    app.add_periodic_task(0.5, app.signature("shop.record", ["tick"]))


def count(event):
    return Path("events").read_text().splitlines().count(event)


@app.task
def record(event):
    """Return how often the event has now happened."""
    with Path("events").open("a") as file:
        file.write(f"{event}\n")
    return count(event)


@app.task
def add(x, y):
    print("adding")
    return x + y


@app.task(acks_late=True, reject_on_worker_lost=True)
def part(value):
    return value


@app.task
def total(values, event="total"):
    record(event)
    return sum(values)


def _wait_for_retry_state(request):
    """Celery sends a retry before it stores the state RETRY, which django-db would write over this attempt's result."""
    while count(f"retried {request.id}") < request.retries:
        time.sleep(0.02)


@app.task(bind=True, autoretry_for=[OSError], default_retry_delay=0.1)
def flaky(self):
    _wait_for_retry_state(self.request)
    if self.request.retries < 2:
        raise OSError
    return self.request.retries


@app.task(bind=True)
def count_down(self, number):
    return self.replace(count_down.s(number - 1)) if number else "zero"


@app.task(bind=True)
def split(self, values):
    return self.replace(chord(map(part.s, values), total.s()))


@app.task(bind=True)
def describe(self):
    return {"pid": os.getpid(), "host": self.request.hostname, **self.request.delivery_info}


@app.task
def read_setting(name):
    return app.conf.get(name)


@app.task(bind=True, acks_late=True)
def reject_once(self):
    if record("rejecting") == 1:
        raise Reject(requeue=True)
    return self.request.delivery_info["redelivered"]


@app.task(soft_time_limit=0.5)
def catch_limit():
    try:
        time.sleep(100)
    except SoftTimeLimitExceeded:
        return "partial"


@app.task(time_limit=0.5)
def hold_gil():
    re.match(r"(a+)+$", "a" * 60 + "b")


@app.task
def use_asyncio():
    return asyncio.run(asyncio.sleep(0.1, "slept"))


@app.task(rate_limit="2/s")
def limited():
    return time.time()


@app.task(Strategy=lambda _, *arguments: strategy.default(*arguments, info=lambda *_, **__: None))
def quiet():
    return "ran"


def _bypass_request(_, task, app, consumer):
    """Pass each message straight to the pool, and acknowledge it afterwards, as celery-batches does."""

    def handle(message, _body, ack, *_):
        request = Request(message, on_ack=ack, app=app, task=task)
        signals.task_received.send(sender=consumer, request=request)
        consumer.pool.apply_async(task, request.args, callback=lambda _: request.acknowledge())

    return handle


@app.task(Strategy=_bypass_request)
def block_unobserved(event):
    _block(event)


def _buffer_pairs(_, task, app, consumer):
    buffer = []

    def handle(message, _body, ack, *_):
        buffer.append(Request(message, on_ack=ack, app=app, task=task))
        signals.task_received.send(sender=consumer, request=buffer[-1])
        record(f"buffered {buffer[-1].id}")
        if len(buffer) == 2:
            pair = [buffer.pop(0), buffer.pop()]
            copies = [types.SimpleNamespace(request_dict=each.request_dict) for each in pair]
            consumer.pool.apply_async(task, (copies,), callback=lambda _: [each.acknowledge() for each in pair])

    return handle


@app.task(Strategy=_buffer_pairs, typing=False)
def paired(requests):
    record(f"pair {[each.request_dict['id'] for each in requests]}")


@app.task(bind=True)
def retry_once(self, event):
    if record(event) == 1:
        raise self.retry(countdown=0)


@app.task(bind=True)
def log_in(self, users, password, change=None):
    """Retry twice, and return the texts that describe the last call."""
    _wait_for_retry_state(self.request)
    if self.request.retries == 2:
        return [self.request.argsrepr, self.request.kwargsrepr]
    if change == "in place":
        users.append("bob")
    options = {"replaced": {"args": [["bob"]]}, "described": {"kwargsrepr": "{new}"}}.get(change, {})
    raise self.retry(countdown=0, **options)


@app.task(bind=True)
def retry_later(self, event):
    _block(event)
    raise self.retry(countdown=600)


@app.task
def fail_once(event):
    if record(event) == 1:
        raise ValueError(event)


@app.task
def send_from_thread(event, gate):
    _block(event, gate)
    with ThreadPoolExecutor() as pool:
        pool.submit(record.delay, f"{event} successor").result()


@app.task(acks_late=True)
def run_shell(script):
    subprocess.run(["sh", "-c", script], check=True)


@app.task
def forward_sigterm(script):
    previous = signal.signal(signal.SIGTERM, lambda *_: child.terminate())
    child = subprocess.Popen(["sh", "-c", script])
    record(f"{script} ended with {child.wait()}")
    signal.signal(signal.SIGTERM, previous)


@app.task(acks_late=True, reject_on_worker_lost=True)
def always_crash():
    record("crashing")
    os._exit(1)


def _crash_once(event):
    if record(event) == 1:
        os._exit(1)
    return "survived"


def _block(event, gate=None, data=None):
    record(event)
    while not Path(gate or event).exists():
        time.sleep(0.02)
    return count(event)


def _plugin():
    return "loaded"


if sys.platform == "linux":  # Elsewhere, Celery spawns its processes, which could not import this.
    _plugin.__module__ = f"plugins_{os.getpid()}"  # as with PluginBase
plugin = app.task(name="plugin")(_plugin)
crash = app.task(name="crash")(_crash_once)
crash_late = app.task(name="crash_late", acks_late=True)(_crash_once)
crash_requeued = app.task(name="crash_requeued", acks_late=True, reject_on_worker_lost=True)(_crash_once)
block = app.task(name="block")(_block)
block_late = app.task(name="block_late", acks_late=True)(_block)


@signals.before_task_publish.connect(sender="shop.total")
@signals.after_task_publish.connect(sender="shop.total")
def crash_while_sending(signal, body, **_):
    if body[1].get("event") == signal.name:
        _crash_once(f"crash {signal.name}")


@signals.worker_ready.connect
@signals.worker_shutting_down.connect
@signals.worker_shutdown.connect
def record_signal(signal, **_):
    record(signal.name)


@signals.task_retry.connect
def record_retry(request, **_):
    record(f"retried {request.id}")


@signals.task_revoked.connect
def record_revocation(request, **_):
    record(f"revoked {request.id}")


@signals.heartbeat_sent.connect
def touch_probe(**_):
    Path("alive").touch()


@control_command()
def refresh(state):
    return record(f"refreshed {state.hostname}")


class HubStep(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Hub",)

    def start(self, worker):
        worker.hub.call_repeatedly(0.5, Path("hub step").touch)


class ConsumerStep(bootsteps.StartStopStep):
    def start(self, consumer):
        record(f"consumer step {consumer.hostname}")


if os.environ.get("WITH_STEPS"):
    app.steps["worker"].add(HubStep)
    app.steps["consumer"].add(ConsumerStep)

if __name__ == "__main__":
    app.conf.update(site="production")
    app.worker_main(["worker", "-c1"])
