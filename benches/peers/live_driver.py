"""The measurements of streams and published values. ``main`` reads ``CASE SIZE``, and prints the figures as JSON."""

import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Protocol  # Each system has its own handles.

VALUES_PER_SECOND = 50


class System(Protocol):
    def start(self, function: str, size: int) -> Any:
        """Start ``burst``, ``paced`` or ``statuses``."""

    def read(self, handle: Any) -> Iterator[Any]: ...
    def result(self, handle: Any) -> Any: ...
    def status(self, handle: Any) -> Any: ...


async def write_paced(write: Callable[[float], Awaitable[None]], seconds: int) -> int:
    """Write the time at a steady rate, or as fast as possible if that is slower. Return the number of values."""
    started, count = time.monotonic(), 0
    while (now := time.monotonic()) < started + seconds:
        await write(now)
        count += 1
        await asyncio.sleep(started + count / VALUES_PER_SECOND - time.monotonic())
    return count


def time_job(system: System, function: str, count: int) -> tuple[Any, float]:
    """Return a job's handle, and how much longer it takes than one without values."""
    seconds = []
    for size in (1, 0, count):  # The first waits for the worker.
        started = time.monotonic()
        system.result(handle := system.start(function, size))
        seconds.append(time.monotonic() - started)
    return handle, seconds[2] - seconds[1]


def measure_burst(system: System, count: int) -> dict[str, float]:
    handle, seconds = time_job(system, "burst", count)
    if list(system.read(handle)) != list(range(count)):
        raise RuntimeError("the stream is wrong")
    return {"values/s": count / seconds}


def measure_statuses(system: System, count: int) -> dict[str, float]:
    handle, seconds = time_job(system, "statuses", count)
    if system.status(handle) != count - 1:
        raise RuntimeError("the status is wrong")
    return {"ms": 1_000 * seconds / count}


def measure_paced(system: System, jobs: int, seconds: int) -> dict[str, float]:
    """Run jobs together, and read the last one's stream. Each returns its values and the seconds to store them."""
    system.result(system.start("paced", 0))
    handles = [system.start("paced", seconds) for _ in range(jobs)]
    connected = time.monotonic()
    delays = [(sent, 1_000 * (time.monotonic() - sent)) for sent in system.read(handles[-1])]
    results = [system.result(handle) for handle in handles]
    if len(delays) != results[-1][0]:
        raise RuntimeError("the reader has missed values")
    cuts = statistics.quantiles([delay for sent, delay in delays if sent > connected], n=100, method="inclusive")
    return {"values/s": sum(count / took for count, took in results), "p50 ms": cuts[49], "p99 ms": cuts[98]}


def main(system: System) -> None:
    case, *sizes = sys.argv[1:]
    measure: Callable[..., dict[str, float]] = globals()[f"measure_{case}"]
    print(json.dumps(measure(system, *map(int, sizes))))
