"""Every job appends its number and the time to one file, which shows what ran without asking the queue."""

import functools
import os
import struct
import time

RECORD = struct.Struct("<qd")


@functools.cache
def _open() -> int:
    return os.open(os.environ["BENCH_RUN_LOG"], os.O_WRONLY | os.O_APPEND)


def record(number: int) -> int:
    os.write(_open(), RECORD.pack(number, time.monotonic()))
    return number
