"""Runs the web application and its worker, sends a neighbor's requests, and measures what the application notices."""

import asyncio
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from records import read_records
from shop import get_delay

URL = os.environ["BLIXARD_SERVER"]
HEADERS = {"Content-Type": "application/json", "Authorization": f"Bearer {os.environ['BENCH_TOKEN']}"}
SERVER = Path("/proc", os.environ["SERVER_PID"])
Request = tuple[str, str, object]


def wait_until(condition: Callable[[], object]) -> None:
    while not condition():  # The harness enforces the timeout.
        time.sleep(0.2)


def call(path: str, body: object = None) -> Any:
    content = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{URL}/api/v1/{path}", content, HEADERS)
    return json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))


def run_clients(scripts: list[list[Request]], repeat_for: float | None = None) -> None:
    """Send each list of requests on its own connection, once or for a number of seconds."""

    async def run_all() -> None:
        tasks = [asyncio.create_task(_run_client(script, repeats=repeat_for is not None)) for script in scripts]
        done, _ = await asyncio.wait(tasks, timeout=repeat_for)
        for task in done:
            task.result()

    asyncio.run(run_all())


async def _run_client(script: list[Request], *, repeats: bool) -> None:
    """Use a raw connection, because thousands of real clients would take the server's CPU time."""
    address = urlsplit(URL)
    messages = []
    for method, path, body in script:
        content = json.dumps(body)
        fields = {"Host": address.netloc, "Content-Length": len(content), **HEADERS}
        headers = "\r\n".join(f"{name}: {value}" for name, value in fields.items())
        messages.append(f"{method} /api/v1/{path} HTTP/1.1\r\n{headers}\r\n\r\n{content}".encode())
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    with contextlib.closing(writer):
        while True:
            for message in messages:
                writer.write(message)
                head = await reader.readuntil(b"\r\n\r\n")
                reply = await reader.readexactly(int(re.search(rb"(?i)content-length: (\d+)", head)[1]))
                if not head.startswith(b"HTTP/1.1 2"):
                    raise RuntimeError(reply)
            if not repeats:
                return


class Rig(contextlib.ExitStack):
    """The processes and figures of one measurement."""

    def __init__(self) -> None:
        super().__init__()
        self.figures: dict[str, float] = {}

    def start_application(self) -> None:
        self.start_app_worker(8, "web")
        self._start("-c", "import shop; shop.serve()")
        wait_until(lambda: len(read_records()["ran"]) > 5)

    def start_app_worker(self, concurrency: int, queue: str = "default") -> None:
        self.start_worker("--app=shop:app", "--processes=1", f"--concurrency={concurrency}", f"--queue={queue}")

    def start_worker(self, *options: str) -> None:
        self._start("-m", "blixard", "worker", *options)

    def _start(self, *arguments: str) -> None:
        process = self.enter_context(subprocess.Popen([sys.executable, *arguments], stdout=subprocess.DEVNULL))
        self.callback(process.kill)

    @contextlib.contextmanager
    def measure(self) -> Iterator[None]:
        """Measure the application's requests during the block. Fails if one raises, or if a job runs twice."""
        (SERVER / "clear_refs").write_text("5")  # This resets the peak memory.
        started = time.time()
        yield
        time.sleep(1)  # Even a short block then has a delayed job.
        sent = {number: at for number, at in read_records()["sent"] if at >= started}
        wait_until(lambda: _have_run(set(sent)))
        records = read_records()
        stored = dict(records["stored"])
        ran = dict(records["ran"])
        submissions = [stored[number] - at for number, at in sent.items()]
        durations = {
            "median": [statistics.median(submissions)],
            "slowest": submissions,
            "timer": [ran[number] - sent[number] - get_delay(number) for number in sent if get_delay(number)],
            "callback": [seconds for seconds, at in records["callback"] if at >= started],
            "write": [seconds for seconds, at in records["write"] if at >= started],
        }
        self.figures |= {f"{name} ms": 1000 * max(seconds) for name, seconds in durations.items() if seconds}
        self.figures["MiB"] = int(re.search(r"VmHWM:\s*(\d+)", (SERVER / "status").read_text())[1]) / 1024


def _have_run(numbers: set[float]) -> bool:
    records = read_records()
    ran = dict(records["ran"])
    repeated = len(records["ran"]) - len(ran)
    if records["failed"] or repeated:
        raise RuntimeError(f"{len(records['failed'])} submissions failed, and {repeated} jobs ran twice")
    return numbers <= ran.keys() & dict(records["stored"]).keys()
