"""Keeps the steps, sleeps, waits and children inside a step from being matched with later calls.

A replay skips a stored step's function, and so would leave their records unused. Such a step therefore stores a
*summary* before its outcome: one more record, whose result lists their positions and the children's numbers.
A summary takes its position only then, so an unfinished step has the same history as in release 0.6.
A task or thread that outlives the step stores another summary before each of its calls.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.step import SUMMARY_DIGEST, StepKind, StepRecord

if TYPE_CHECKING:
    from blixard.job.step_records import Ask, StepRecords


class ChildNumbers:
    """Numbers the children that have no key, from 1, and leaves out those of skipped calls. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._skipped: set[int] = set()
        self.count = 0
        """All numbers up to this one are taken."""

    def take(self) -> int:
        with self._lock:
            number = self.count + 1
            self.skip([number])
            return number

    def skip(self, numbers: Iterable[int]) -> None:
        with self._lock:
            self._skipped.update(number for number in numbers if number > self.count)
            while self.count + 1 in self._skipped:
                self.count += 1
                self._skipped.remove(self.count)


class WatchedStep(msgspec.Struct, frozen=True):
    name: str
    calls: NestedCalls
    earlier_threads: list[threading.Thread]

    @property
    def owns_new_threads(self) -> bool:
        """Whether no other thread existed that could have started them. Daemon threads belong to libraries."""
        return sum(not thread.daemon for thread in self.earlier_threads) == 1


class StepThreads:
    """Recognizes the threads that a step has started, whose calls lack its context.

    Only a step that blocks the main thread is watched. Beside any other, the job itself may start threads.
    """

    def __init__(self) -> None:
        self._watched: tuple[WatchedStep, ...] = ()

    @contextlib.contextmanager
    def watch(self, name: str, calls: NestedCalls) -> Iterator[None]:
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        enclosing = self._watched
        self._watched = (WatchedStep(name, calls, threading.enumerate()), *enclosing)
        try:
            yield
        finally:
            self._watched = enclosing

    def find_step(self) -> WatchedStep | None:
        """Return the innermost running step during which the current thread has started, if any."""
        return next((step for step in self._watched if threading.current_thread() not in step.earlier_threads), None)


class _Summary(msgspec.Struct, omit_defaults=True):
    positions: list[int] = []
    children: list[int] = []


class NestedCalls:
    """The calls that the step at ``position`` makes directly. ``path`` has the steps around them, outermost first."""

    def __init__(
        self, records: StepRecords, numbers: ChildNumbers, position: int, path: tuple[StepRecord, ...] = ()
    ) -> None:
        self.path = path
        self._records = records
        self._numbers = numbers
        self._name = f"calls in step {position + 1}"
        self._positions: set[int] = set()
        self._children: set[int] = set()

    @property
    def is_empty(self) -> bool:
        return not (self._positions or self._children)

    def add(self, record: StepRecord) -> None:
        self._positions.add(record.position)

    def add_child(self, number: int) -> None:
        self._children.add(number)

    async def skip_earlier(self, ask: Ask) -> list[int]:
        """Mark the step's calls in earlier attempts as used, at any depth, and return their positions."""
        skipped: list[int] = []
        for note in self._records.list_notes(self._name):
            summary = msgspec.json.decode(await self._records.load_note(note, ask), type=_Summary)
            self._records.mark_used([note.position, *summary.positions])
            self._numbers.skip(summary.children)
            self._positions.difference_update(summary.positions)
            self._children.difference_update(summary.children)
            for position in summary.positions:
                skipped += [position, *await NestedCalls(self._records, self._numbers, position).skip_earlier(ask)]
        return skipped

    async def store(self, started_at: int, ask: Ask, *, has_failed: bool) -> None:
        """Store a summary of the calls that no earlier one lists."""
        await self.skip_earlier(ask)
        if not self.is_empty:
            position = self._records.allocate()
            summary = _Summary(sorted(self._positions), sorted(self._children))
            data = msgspec.json.encode(summary)
            if has_failed:
                await self._records.store_note(position, self._name, data, ask)
            else:
                record = StepRecord(position, StepKind.STEP, self._name, SUMMARY_DIGEST)
                await self._records.store_result(record, started_at, data, ask)
            self._positions.difference_update(summary.positions)
            self._children.difference_update(summary.children)
