"""Blixard's side of ``live_driver.py``."""

import time
from collections.abc import Iterator
from typing import Any

import live_driver

import blixard

app = blixard.App("live", installed=True)


def write_numbers(count: int) -> None:
    job = blixard.current_job()
    for number in range(count):
        job.emit(number)


async def write_times(seconds: int) -> int:
    job = blixard.current_job()

    async def write(value: float) -> None:
        job.emit(value)

    return await live_driver.write_paced(write, seconds)


@app.job
def burst(count: int) -> None:
    blixard.current_job().step("write", write_numbers, count)


@app.job
async def paced(seconds: int) -> list[float]:
    started = time.monotonic()
    count = await blixard.current_job().step_async("write", write_times, seconds)
    return [count, time.monotonic() - started]


@app.job
def statuses(count: int) -> None:
    for number in range(count):
        blixard.current_job().publish("status", number)


class Blixard:
    def start(self, function: str, size: int) -> Any:
        return globals()[function].submit(size)

    def read(self, handle: Any) -> Iterator[Any]:
        yield from handle.stream()

    def result(self, handle: Any) -> Any:
        return handle.result()

    def status(self, handle: Any) -> Any:
        return handle.published("status")


if __name__ == "__main__":
    live_driver.main(Blixard())
