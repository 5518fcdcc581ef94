"""Keep servers, workers and apps' processes from holding memory that they no longer use.

Python collects garbage after a number of allocations, whatever their size, and the command line raises that number.
Without a timer, reference cycles could hold the arguments and secrets of finished jobs for hours.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os

INTERVAL_SECONDS = 60.0
MAX_ARENAS = 2
LARGE_BLOCK_BYTES = 2 << 20
_M_ARENA_MAX = -8  # malloc.h
_THRESHOLDS = {"MALLOC_TRIM_THRESHOLD_": -1, "MALLOC_MMAP_THRESHOLD_": -3}
_libc = ctypes.CDLL(None)
_HAS_GLIBC = hasattr(_libc, "gnu_get_libc_version")


def limit_malloc_arenas() -> None:
    """Make later threads share glibc's heaps, unless ``MALLOC_ARENA_MAX`` sets another limit.

    By default there are up to eight heaps per CPU. Each keeps megabytes of free memory once one of its threads has
    done something large, such as a snapshot, and ``malloc_trim`` does not release that part.
    """
    if _HAS_GLIBC and "MALLOC_ARENA_MAX" not in os.environ:
        _libc.mallopt(_M_ARENA_MAX, MAX_ARENAS)


def limit_malloc_thresholds() -> None:
    """Make glibc release large blocks as soon as they are freed, unless the environment sets its thresholds.

    By default, the thresholds rise with the largest block so far. After a snapshot, the heap of the store's threads
    would keep megabytes of free memory.
    """
    for variable, parameter in _THRESHOLDS.items():
        if _HAS_GLIBC and variable not in os.environ:
            _libc.mallopt(parameter, LARGE_BLOCK_BYTES)


def collect_garbage() -> None:
    """Free reference cycles, and return free memory to the operating system."""
    gc.collect()
    if _HAS_GLIBC:
        _libc.malloc_trim(0)


def schedule_collections() -> None:
    """Collect garbage every ``INTERVAL_SECONDS`` until the running event loop ends."""

    def collect() -> None:
        collect_garbage()
        schedule_collections()

    asyncio.get_running_loop().call_later(INTERVAL_SECONDS, collect)
