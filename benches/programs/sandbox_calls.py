"""Time the calls to a persistent sandbox: ``sandbox_calls.py COUNT [stalled]``."""

import contextlib
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from blixard import Sandbox

FLOOD = r"""
import socket
server = socket.create_server(("127.0.0.1", 8000))
print(flush=True)
connection = server.accept()[0]
connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
connection.settimeout(0.5)
try:
    while connection.send(bytes(65536)): pass
except TimeoutError:
    input("stalled")
"""


def measure(call: Callable[[], object], count: int) -> float:
    times = []
    for _ in range(count):
        started = time.perf_counter()
        call()
        times.append(time.perf_counter() - started)
    return statistics.median(times) * 1e3


def stall_port(box: Sandbox, stack: contextlib.ExitStack) -> None:
    """Request an endless response, and never read it."""
    program = box.commands.run(["python3", "-c", FLOOD], background=True, interactive=True)
    program.read(wait=60)
    url = urlsplit(box.url(8000))
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", url.port or 80)))
    connection.sendall(f"GET /?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\n\r\n".encode())
    if program.read(wait=60) != "stalled":
        sys.exit("the port did not stall")


if __name__ == "__main__":
    with contextlib.ExitStack() as boxes:
        first = boxes.enter_context(Sandbox.create())
        if "stalled" in sys.argv:
            stall_port(first, boxes)
        command = measure(lambda: first.commands.run(["true"], check=True), int(sys.argv[1]))
        creation = measure(lambda: boxes.enter_context(Sandbox.create()).commands.run(["echo"], check=True), 3)
    print(json.dumps({"command": command, "creation": creation}))
