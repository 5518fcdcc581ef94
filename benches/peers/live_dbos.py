"""DBOS's side of ``live_driver.py``."""

import os
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import live_driver
from dbos import DBOS


@DBOS.step()
def write_numbers(count: int) -> None:
    for number in range(count):
        DBOS.write_stream("values", number)


@DBOS.step()
async def write_times(seconds: int) -> int:
    return await live_driver.write_paced(partial(DBOS.write_stream_async, "values"), seconds)


@DBOS.workflow()
def burst(count: int) -> None:
    write_numbers(count)


@DBOS.workflow()
async def paced(seconds: int) -> list[float]:
    started = time.monotonic()
    count = await write_times(seconds)
    return [count, time.monotonic() - started]


@DBOS.workflow()
def statuses(count: int) -> None:
    for number in range(count):
        DBOS.set_event("status", number)


class Dbos:
    def start(self, function: str, size: int) -> Any:
        return DBOS.start_workflow(globals()[function], size)

    def read(self, handle: Any) -> Iterator[Any]:
        yield from DBOS.read_stream(handle.workflow_id, "values")

    def result(self, handle: Any) -> Any:
        return handle.get_result()

    def status(self, handle: Any) -> Any:
        return DBOS.get_event(handle.workflow_id, "status")


if __name__ == "__main__":
    DBOS(config={"name": "live", "system_database_url": os.environ["BENCH_STORE"]})
    DBOS.launch()
    live_driver.main(Dbos())
    DBOS.destroy()
