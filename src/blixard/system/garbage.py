"""Keep servers, workers and apps' processes from holding memory that they no longer use.

Python collects garbage after a number of allocations, whatever their size, and the command line raises that number.
Without a timer, reference cycles could hold the arguments and secrets of finished jobs for hours.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import os

INTERVAL_SECONDS = 60.0
MAX_ARENAS = 2
LARGE_BLOCK_BYTES = 2 << 20
REUSE_SECONDS = 1.0
REUSE_BYTES = 32 << 20
"""The free memory that a transfer may keep. It holds all copies that a process makes of one chunk."""
_M_ARENA_MAX = -8  # malloc.h
_THRESHOLDS = {"MALLOC_TRIM_THRESHOLD_": -1, "MALLOC_MMAP_THRESHOLD_": -3}
_libc = ctypes.CDLL(None)
_HAS_GLIBC = hasattr(_libc, "gnu_get_libc_version")
_end_of_reuse: asyncio.TimerHandle | None = None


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
    _set_malloc_thresholds(LARGE_BLOCK_BYTES)


def _set_malloc_thresholds(size: int) -> None:
    for variable, parameter in _THRESHOLDS.items():
        if _HAS_GLIBC and variable not in os.environ:
            _libc.mallopt(parameter, size)


def reuse_large_blocks(size: int) -> None:
    """If a message of ``size`` bytes is large, keep freed blocks until none has followed for ``REUSE_SECONDS``.

    A large message is usually one of a series. If each copy of each message got new pages, the page faults would cost
    more than the rest of the transfer. This affects the whole process, which must therefore be one of Blixard's own.
    """
    global _end_of_reuse  # noqa: PLW0603 -- the allocator is global too
    if size < LARGE_BLOCK_BYTES:
        return
    _set_malloc_thresholds(REUSE_BYTES)
    if _end_of_reuse is not None:
        _end_of_reuse.cancel()
    _end_of_reuse = asyncio.get_running_loop().call_later(REUSE_SECONDS, _stop_reusing)


def _stop_reusing() -> None:
    limit_malloc_thresholds()
    trim_heap()


def raise_dynamic_thresholds() -> None:
    """Make glibc keep freed blocks until ``trim_heap``, in a process whose forks run users' code.

    ``mallopt`` would keep the forks from adapting their thresholds. Freeing a block raises them to suit its size.
    """
    with contextlib.suppress(MemoryError):
        bytes(REUSE_BYTES // 2)  # Its pages are never touched.


def trim_heap() -> None:
    """Return free memory to the operating system."""
    if _HAS_GLIBC:
        _libc.malloc_trim(0)


def collect_garbage() -> None:
    """Free reference cycles, and return free memory to the operating system."""
    gc.collect()
    trim_heap()


def schedule_collections() -> None:
    """Collect garbage every ``INTERVAL_SECONDS`` until the running event loop ends."""

    def collect() -> None:
        collect_garbage()
        schedule_collections()

    asyncio.get_running_loop().call_later(INTERVAL_SECONDS, collect)
