"""Waits for events. One task reads the new events, and wakes only the calls that they concern."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Collection, Iterator

from blixard.core.services.changes import FEW_WAITERS, IDLE_TIMEOUT, ChangeNotifier
from blixard.core.storage.repositories.events import EventRepository
from blixard.domain.event import EventType
from blixard.errors import BlixardError

ENDINGS = frozenset({EventType.COMPLETED, EventType.FAILED, EventType.CANCELLED})
STATE_CHANGES = frozenset(EventType) - {EventType.SUBMITTED, EventType.PROGRESS}
PAGE_SIZE = 500


class Subscription:
    """One call's interest in events of some types."""

    def __init__(self, types: frozenset[EventType], generation: int) -> None:
        self.types = types
        self.generation = generation
        """The generation of changes before the call's latest read."""
        self.woken = asyncio.Event()
        self.position = 0
        """If the call was woken, a position before the event that woke it."""

    def wake(self, position: int) -> None:
        if not self.woken.is_set():
            self.position = position
            self.woken.set()


class Subscriptions:
    """Routes the events of the local replica, whichever process or node has written them."""

    def __init__(self, events: EventRepository, changes: ChangeNotifier) -> None:
        self._events = events
        self._changes = changes
        self._by_subject: dict[tuple[str, str], set[Subscription]] = {}
        self._types: Counter[frozenset[EventType]] = Counter()
        self._size = 0
        """The number of subjects, summed over all subscriptions."""
        self._position: int | None = None
        self._task: asyncio.Task[None] | None = None

    @contextlib.contextmanager
    def subscribe(
        self, namespace: str, subjects: Collection[str], types: frozenset[EventType]
    ) -> Iterator[Subscription]:
        """Subscribe to subjects, as ``EventSummary`` defines them. To miss nothing, read the store inside the block."""
        subscription = Subscription(types, self._changes.generation)
        keys = {(namespace, subject) for subject in subjects}
        for key in keys:
            self._by_subject.setdefault(key, set()).add(subscription)
        self._types[types] += 1
        self._size += len(keys)
        try:
            yield subscription
        finally:
            self._size -= len(keys)
            self._types[types] -= 1
            if not self._types[types]:
                del self._types[types]
            for key in keys:
                self._by_subject[key].remove(subscription)
                if not self._by_subject[key]:
                    del self._by_subject[key]

    async def wait(self, subscription: Subscription, seconds: float) -> int:
        """Wait up to ``seconds`` until there may be a matching event, after which the caller must read again.

        Return a position up to which no event since the caller's last read has matched, or 0 if that is unknown.
        """
        if self._size <= FEW_WAITERS:
            await self._changes.wait_for_next_change(subscription.generation, seconds)
        else:
            if self._task is None or self._task.done():
                self._task = self._changes.start_task(self._follow(), "subscriptions")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await subscription.woken.wait()
        position = subscription.position if subscription.woken.is_set() else self._position or 0
        subscription.woken.clear()
        subscription.generation = self._changes.generation
        return position

    async def _follow(self) -> None:
        try:
            while self._size > FEW_WAITERS:
                generation = self._changes.generation
                try:
                    await self._route_new_events()
                except BlixardError:  # Each call then gets the error from its own read.
                    self._wake_all()
                await self._changes.wait_for_next_change(generation, IDLE_TIMEOUT)
        finally:
            self._wake_all()
            self._position = None

    async def _route_new_events(self) -> None:
        if self._position is None:
            stored = await self._events.get_range(local=True)
            self._wake_all()  # They may have read the store before this position.
            self._position = stored.newest
            return
        while True:
            types = self._list_types()
            summary = await self._events.summarize(self._position, types, PAGE_SIZE)
            if not self._list_types() <= types:  # A call has subscribed to other types during the read.
                continue
            if not summary.is_complete:
                self._wake_all()
            for key, found in summary.types.items():
                for subscription in self._by_subject.get(key, ()):
                    if not found.isdisjoint(subscription.types):
                        subscription.wake(self._position)
            self._position = summary.position
            if not summary.more:
                return
            await asyncio.sleep(0)

    def _list_types(self) -> set[EventType]:
        return set().union(*self._types)

    def _wake_all(self) -> None:
        for subscription in set().union(*self._by_subject.values()):
            subscription.wake(self._position or 0)
