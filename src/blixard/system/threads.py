"""Run blocking work in a thread that must not outlive its caller."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

Args = TypeVarTuple("Args")
T = TypeVar("T")


async def finish_in_thread(work: Callable[[*Args], T], *args: *Args) -> T:
    """Run ``work(*args)`` in a thread. If cancelled, wait for the thread before raising ``CancelledError``.

    Use it when the thread uses a file descriptor that the caller closes, because the number would be reused.
    """
    future = asyncio.get_running_loop().run_in_executor(None, work, *args)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        while not future.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        future.exception()  # Avoid asyncio's "exception was never retrieved" warning.
        raise
