"""Every job appends its number and the time to one file, which shows what ran without asking the queue."""

import asyncio
import functools
import os
import struct
import time

RECORD = struct.Struct("<qd")
CONCURRENCY = int(os.environ.get("BENCH_CONCURRENCY", "0"))
"""If set, one worker process runs this many jobs at a time, and each awaits a one-second call."""


@functools.cache
def _open() -> int:
    return os.open(os.environ["BENCH_RUN_LOG"], os.O_WRONLY | os.O_APPEND)


def record(number: int) -> int:
    os.write(_open(), RECORD.pack(number, time.monotonic()))
    return number


async def record_slowly(number: int) -> int:
    record(number)
    await asyncio.sleep(1)
    return number
