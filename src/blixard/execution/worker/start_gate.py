"""Holds back a job with ``at_most_once`` until the server has stored its start.

Other jobs report their start afterwards. If the worker dies in between, the server takes them for unstarted, and
requeues them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from blixard.domain.lease import AttemptRef, StartedAttempt


class StartGate:
    """Admits at most ``slots`` attempts at a time, so that a crash does not fail all the prefetched ones."""

    def __init__(self, slots: int) -> None:
        self._free = asyncio.Semaphore(slots)
        self._admitted: dict[AttemptRef, asyncio.Event] = {}

    @property
    def is_waiting(self) -> bool:
        """Whether an attempt waits for the server."""
        return not all(stored.is_set() for stored in self._admitted.values())

    async def enter(self, ref: AttemptRef, report_start: Callable[[], None]) -> None:
        """Report an attempt's start, and wait for ``confirm``. Call ``leave`` when it ends, even if it never ran."""
        await self._free.acquire()
        self._admitted[ref] = asyncio.Event()
        report_start()
        await self._admitted[ref].wait()

    def confirm(self, started: Iterable[StartedAttempt]) -> None:
        for item in started:
            if item.ref in self._admitted:
                self._admitted[item.ref].set()

    def leave(self, ref: AttemptRef) -> None:
        if self._admitted.pop(ref, None) is not None:
            self._free.release()
