"""Change notification: a single database watch wakes all waiting calls in this process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

from blixard.core.storage.database import Database

FEW_WAITERS = 8
"""Up to this many waiters of one kind read the store after every change, which has the lowest latency."""
TURN_SECONDS = 0.005
"""The interval at which more than ``FEW_WAITERS`` throttled waiters wake, one at a time."""
LATE_WAKE_SECONDS = 0.2
IDLE_TIMEOUT = 1.0
"""After this long without waiters, the next change stops the watch, so clients that only submit do not pay for it."""


class ChangeNotifier:
    """Notifies waiters that the store may have changed. Each waiter then checks whether the change is relevant."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._waiters: set[asyncio.Future[None]] = set()
        self._is_open = False
        self._task: asyncio.Task[None] | None = None
        self._waited_at = 0.0
        self._watch_needed: asyncio.Event | None = None
        self._late_wake: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._throttled = 0
        self._turn = asyncio.Lock()
        self.generation = 0

    def start(self) -> None:
        """Enable the watch, which starts lazily on the first wait. Idempotent."""
        self._is_open = True

    async def stop(self) -> None:
        """Stop watching and wake all waiters. Idempotent, and safe to call before ``start``."""
        self._is_open = False
        self._task = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.wake()

    def start_task(self, work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
        """Run ``work`` until it returns or ``stop`` is called."""
        task = asyncio.create_task(work, name=name)
        self._tasks = {each for each in self._tasks if not each.done()} | {task}
        return task

    async def _watch(self, watch_needed: asyncio.Event) -> None:
        while True:
            await watch_needed.wait()
            watch = self._database.watch()
            self.wake()  # cover changes made before the watch started
            watch.handle = self._handle_change
            async for _ in watch:
                if not self._handle_change():
                    break
            watch_needed.clear()
            await watch.aclose()

    def _handle_change(self) -> bool:
        """Wake the waiters, and return whether the watch is still needed."""
        is_needed = bool(self._waiters) or asyncio.get_running_loop().time() - self._waited_at <= IDLE_TIMEOUT
        self.wake()
        return is_needed

    def _record_wait(self) -> None:
        self._waited_at = asyncio.get_running_loop().time()
        if self._task is None and self._is_open:
            self._watch_needed = asyncio.Event()
            self._task = self.start_task(self._watch(self._watch_needed), "changes")
        if self._watch_needed is not None:
            self._watch_needed.set()

    def wake(self) -> None:
        """Advance the generation and wake all waiters."""
        self.generation += 1
        if self._late_wake is not None:
            self._late_wake.cancel()
            self._late_wake = None
        waiters, self._waiters = self._waiters, set()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def wake_later(self) -> None:
        """Wake the waiters soon, after a silent write that only pages and terminals show."""
        if self._late_wake is None:
            self._late_wake = asyncio.get_running_loop().call_later(LATE_WAKE_SECONDS, self.wake)

    async def wait_for_change(self, since: int, timeout: float) -> None:  # noqa: ASYNC109 -- expiry is no error
        """Wait like ``wait_for_next_change``, but take turns. This is for calls that any change may concern."""
        deadline = asyncio.get_running_loop().time() + timeout
        self._throttled += 1
        try:
            await self.wait_for_next_change(since, timeout)
            if self._throttled > FEW_WAITERS:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline), self._turn:
                        await asyncio.sleep(TURN_SECONDS)
        finally:
            self._throttled -= 1

    async def wait_for_next_change(self, since: int, timeout: float, interrupt: asyncio.Event | None = None) -> None:  # noqa: ASYNC109 -- expiry is no error
        """Wait until the generation exceeds ``since``, ``interrupt`` is set, or ``timeout`` seconds have passed."""
        if self.generation > since or (interrupt is not None and interrupt.is_set()):
            return
        self._record_wait()
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await wait_for_future(waiter, timeout, interrupt)
        finally:
            self._record_wait()
            self._waiters.discard(waiter)
            waiter.cancel()


async def wait_for_future(future: asyncio.Future[None], seconds: float, interrupt: asyncio.Event | None) -> None:
    """Wait up to ``seconds`` until ``future`` is done or ``interrupt`` is set."""
    interrupted = None if interrupt is None else asyncio.ensure_future(interrupt.wait())
    awaited: list[asyncio.Future[Any]] = [future, interrupted] if interrupted else [future]  # Their results differ.
    try:
        await asyncio.wait(awaited, timeout=max(0.0, seconds), return_when=asyncio.FIRST_COMPLETED)
    finally:
        if interrupted is not None:
            interrupted.cancel()
