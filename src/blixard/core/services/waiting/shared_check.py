"""Waits for changes that leave no event. One task checks the conditions of all waiting calls together."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Generic, TypeVar

from blixard.core.services.changes import FEW_WAITERS, IDLE_TIMEOUT, ChangeNotifier, wait_for_future
from blixard.errors import BlixardError

C = TypeVar("C")
PAUSE_PER_CONDITION = 0.00005
"""Seconds between two checks for each condition, which limits the checks to about a tenth of a core."""


class _Waiter(Generic[C]):
    def __init__(self, condition: C, generation: int) -> None:
        self.condition = condition
        self.generation = generation
        """The generation of changes before the condition was last found to be false."""
        self.woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def wake(self) -> None:
        if not self.woken.done():
            self.woken.set_result(None)


class SharedCheck(Generic[C]):
    """After the store changes, calls ``check``, which returns the indexes of the conditions that may hold."""

    def __init__(self, changes: ChangeNotifier, check: Callable[[Sequence[C]], Awaitable[Iterable[int]]]) -> None:
        self._changes = changes
        self._check = check
        self._calls = 0
        self._waiters: dict[_Waiter[C], None] = {}
        self._is_due = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def wait(self, condition: C, since: int, seconds: float, interrupt: asyncio.Event | None = None) -> None:
        """Wait up to ``seconds`` for ``interrupt``, or a change after generation ``since`` that meets a condition."""
        self._calls += 1
        try:
            if self._calls <= FEW_WAITERS:
                await self._changes.wait_for_next_change(since, seconds, interrupt)
            else:
                await self._wait_for_check(_Waiter(condition, since), seconds, interrupt)
        finally:
            self._calls -= 1

    def wake(self, matches: Callable[[C], bool]) -> None:
        """Wake at least the calls with a matching condition, without a check."""
        found = [waiter for waiter in self._waiters if matches(waiter.condition)]
        for waiter in found:
            waiter.wake()
        if not found:
            self._changes.wake()

    async def _wait_for_check(self, waiter: _Waiter[C], seconds: float, interrupt: asyncio.Event | None) -> None:
        self._waiters[waiter] = None
        if self._task is None or self._task.done():
            self._task = self._changes.start_task(self._follow(), "shared-check")
        if waiter.generation < self._changes.generation:
            self._is_due.set()
        try:
            await wait_for_future(waiter.woken, seconds, interrupt)
        finally:
            del self._waiters[waiter]

    async def _follow(self) -> None:
        try:
            while self._waiters:
                self._is_due.clear()
                generation = self._changes.generation
                if due := [waiter for waiter in self._waiters if waiter.generation < generation]:
                    await self._check_waiters(due, generation)
                    await asyncio.sleep(PAUSE_PER_CONDITION * len(due))
                await self._changes.wait_for_next_change(generation, IDLE_TIMEOUT, self._is_due)
        finally:
            for waiter in self._waiters:
                waiter.wake()

    async def _check_waiters(self, waiters: Sequence[_Waiter[C]], generation: int) -> None:
        try:
            indexes = await self._check([waiter.condition for waiter in waiters])
        except BlixardError:  # Each call then gets the error from its own read.
            indexes = range(len(waiters))
        for index in indexes:
            waiters[index].wake()
        for waiter in waiters:
            waiter.generation = generation
