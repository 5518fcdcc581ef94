"""Hash and write content of any size in threads, without holding one for long.

The event loop's threads are few and cannot be interrupted, so a call that processed a whole file would delay other
requests, and its own cancellation.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import AsyncIterator, Callable, Generator
from typing import Any, BinaryIO, TypeVar

from blixard.domain.rules.limits import KIB, MIB
from blixard.protocol.transport.opening import enter_loop

BLOCK_BYTES = 1 * MIB
STEP_BYTES = 256 * KIB
"""Small enough to stay in the processor's cache between reading, hashing and writing."""
SLICE_SECONDS = 0.02
T = TypeVar("T")
Steps = Generator[None, None, T]
"""Blocking work that yields wherever it can be interrupted."""


async def run_steps(steps: Steps[T]) -> T:
    """Run blocking work in threads, and return its result. Short work costs a single thread switch."""
    results: list[T] = []

    def run_slice() -> None:
        deadline = time.monotonic() + SLICE_SECONDS
        try:
            next(steps)
            while time.monotonic() < deadline:
                next(steps)
        except StopIteration as end:
            results.append(end.value)

    while not results:
        running = asyncio.get_running_loop().run_in_executor(None, run_slice)
        try:
            await asyncio.shield(running)
        except asyncio.CancelledError:
            running.add_done_callback(lambda _: steps.close())
            await _settle(running)
            raise
    return results[0]


def hash_in_steps(file: BinaryIO, count: Callable[[int], None] = lambda _: None) -> Steps[str]:
    """Return the SHA-256 of the rest of a file. ``count`` receives the size of each step."""
    hasher = hashlib.sha256()
    while chunk := file.read(STEP_BYTES):
        hasher.update(chunk)
        count(len(chunk))
        yield
    return hasher.hexdigest()


class ThreadedSink:
    """Passes chunks to a blocking function in large blocks. A thread consumes one block while the next one arrives.

    Content of less than one block costs a single thread switch.
    """

    def __init__(self, consume: Callable[[bytes], object]) -> None:
        self._consume = consume
        self._chunks: list[bytes] = []
        self._size = 0
        self._running: asyncio.Future[Any] | None = None

    async def add(self, chunk: bytes) -> None:
        self._chunks.append(chunk)
        self._size += len(chunk)
        if self._size >= BLOCK_BYTES:
            await (enter_loop() if self._running is None else self._wait())
            self._running = asyncio.get_running_loop().run_in_executor(None, self._consume_all, self._take_block())

    async def drain(self, chunks: AsyncIterator[bytes], then: Callable[[], T]) -> T:
        """Consume all of ``chunks``, and return the result of ``then``, which may block too.

        No thread is running when this returns or raises.
        """

        def finish() -> T:
            self._consume_all(self._take_block())
            return then()

        try:
            async for chunk in chunks:
                await self.add(chunk)
            await self._wait()
            last = asyncio.get_running_loop().run_in_executor(None, finish)
            self._running = last
            return await asyncio.shield(last)
        except (Exception, asyncio.CancelledError):
            if self._running is not None:
                await _settle(self._running)
            raise

    def _consume_all(self, block: list[bytes]) -> None:
        for chunk in block:  # Joining them would cost a copy and new pages.
            self._consume(chunk)

    def _take_block(self) -> list[bytes]:
        block = self._chunks
        self._chunks = []
        self._size = 0
        return block

    async def _wait(self) -> None:
        if self._running is not None:
            await asyncio.shield(self._running)


class ThreadedHash(ThreadedSink):
    """Computes the SHA-256 of the chunks that are added. Small content needs no thread."""

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()
        super().__init__(self._hasher.update)

    async def finish(self) -> str:
        await self._wait()
        self._consume_all(self._take_block())
        return self._hasher.hexdigest()


async def _settle(running: asyncio.Future[T]) -> None:
    """Wait for a thread, so that its files can be closed. The caller already has an error to raise."""
    with contextlib.suppress(Exception):
        await asyncio.shield(running)
