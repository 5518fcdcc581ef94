"""Finds the files in ``out/`` that are lost because a replay has skipped the step that wrote them.

A step that writes files stores a note with their names before its result. Only a later attempt can tell whether they
are lost, since the job may never be replayed, or may write them again.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any  # Audit events have arbitrary arguments.

import msgspec

from blixard.domain.job_io.checkpoint import CheckpointMetadata
from blixard.domain.step import StepRecord
from blixard.errors import UnsafeRun
from blixard.job.callers import OWN_CALLER

if TYPE_CHECKING:
    from blixard.job.step_records import Ask, StepRecords

BUDGET_SECONDS = 0.05
"""The CPU time that an attempt may spend on listing the directory. Each step adds ``SECONDS_PER_STEP``."""
SECONDS_PER_STEP = 0.0002
MAX_FORCED_STEPS = 50
MAX_NAMES = 10
"""The files that a note lists for one step."""
Snapshot = dict[bytes, tuple[int, int]]
"""The size and modification time of each file."""


class _Note(msgspec.Struct):
    step: str
    files: list[tuple[bytes, tuple[int, int]]]


class Watch:
    """The directory before a step, and the names of the files that other tasks and threads write while it runs."""

    def __init__(self, before: Snapshot, *, is_forced: bool) -> None:
        self.before = before
        self.is_forced = is_forced
        self.earlier_threads = threading.enumerate()
        self.foreign: set[bytes] = set()


_OWN_WATCHES: ContextVar[tuple[Watch, ...]] = ContextVar("blixard watches of the enclosing steps", default=())
_watches: set[Watch] = set()


def _record_foreign_write(event: str, args: tuple[Any, ...]) -> None:
    """Receive an audit event. A thread that started during a step and has no context of the job is that step's."""
    if not _watches or event not in {"open", "os.rename"}:
        return
    path = args[1] if event == "os.rename" else args[0] if args[2] & (os.O_WRONLY | os.O_RDWR) else None
    if isinstance(path, str | bytes | os.PathLike):
        has_context = OWN_CALLER.get() is not None
        for watch in _watches.difference(_OWN_WATCHES.get()):
            if has_context or threading.current_thread() in watch.earlier_threads:
                watch.foreign.add(os.path.basename(os.fsencode(path)))  # noqa: PTH119 -- pathlib has no bytes


@functools.cache
def _observe_writes() -> None:
    """Add the audit hook, which cannot be removed. Jobs without tasks and threads do not need it."""
    sys.addaudithook(_record_foreign_write)


class StepFiles:
    """The output directory of one attempt, which has started with the checkpoint ``restored``."""

    def __init__(self, directory: str, restored: CheckpointMetadata | None) -> None:
        self._directory = os.fsencode(directory)
        self._restored = restored or CheckpointMetadata()
        self._seconds_left = BUDGET_SECONDS
        self._forced_checks = 0
        self._has_checkpoints = False
        self._written: dict[int, tuple[int, _Note]] = {}
        """By its own position, each note of this attempt and the position of its step."""
        self._skipped: list[_Note] = []

    def force_checks(self) -> None:
        """Check the next ``MAX_FORCED_STEPS`` steps whatever that costs, as the rules of ``resume`` promise."""
        self._forced_checks = MAX_FORCED_STEPS
        self._has_checkpoints = True

    @contextlib.contextmanager
    def watch(self) -> Iterator[Watch | None]:
        """Surround a step's function. Yields None if the budget is spent."""
        self._seconds_left += SECONDS_PER_STEP
        is_forced = self._forced_checks > 0
        self._forced_checks -= is_forced
        if (before := self._take_snapshot(is_forced=is_forced)) is None:
            yield None
            return
        watch = Watch(before, is_forced=is_forced)
        if len(watch.earlier_threads) > 1 or OWN_CALLER.get() != threading.get_ident():
            _observe_writes()
        token = _OWN_WATCHES.set((*_OWN_WATCHES.get(), watch))
        _watches.add(watch)
        try:
            yield watch
        finally:
            _watches.discard(watch)
            _OWN_WATCHES.reset(token)

    async def store(self, watch: Watch, step: StepRecord, records: StepRecords, ask: Ask) -> None:
        """Store the files that a successful step has written, and withdraw those that have been deleted."""
        if (after := self._take_snapshot(is_forced=watch.is_forced)) is None:
            return
        changed = {position: item for position, item in self._written.copy().items() if _drop_deleted(item[1], after)}
        # Without a checkpoint, no earlier version of a file can return, so only new files can be found lost.
        files = [
            (name, status)
            for name, status in after.items()
            if (watch.before.get(name) != status if self._has_checkpoints else name not in watch.before)
            and name.rpartition(b"/")[2] not in watch.foreign
        ]
        earlier = records.list_notes(_name_note(step.position))  # The step was interrupted after it stored that.
        if files or earlier:
            position = earlier[0].position if earlier else records.allocate()
            changed[position] = step.position, _Note(step.name, sorted(files)[:MAX_NAMES])
        self._written |= changed
        for position, (step_position, note) in changed.items():
            await records.store_note(position, _name_note(step_position), msgspec.json.encode(note), ask)

    async def skip(self, positions: list[int], records: StepRecords, ask: Ask) -> None:
        """Load the notes of skipped steps, unless the checkpoint has followed them."""
        saved = self._restored.position
        for position in positions:
            for note in records.list_notes(_name_note(position)):
                if saved is None or position not in saved.records:
                    self._skipped.append(msgspec.json.decode(await records.load_note(note, ask), type=_Note))

    def check_skipped(self) -> None:
        """Raise ``UnsafeRun`` if a skipped step's file is missing, or still has its contents from the checkpoint."""
        notes, self._skipped = self._skipped, []
        restored = {os.fsencode(entry.name): entry.modified_at for entry in self._restored.entries} if notes else {}
        for note in notes:
            for name, written in note.files:
                status = self._find_status(name)
                if status is None or (status != written and status[1] == restored.get(name)):
                    raise UnsafeRun(
                        f"a replay has skipped step {note.step!r}, and lost what it wrote to 'out/{os.fsdecode(name)}'",
                        hint="return values from steps, and write the files between them; `blixard rerun ID` starts "
                        "a new job",
                    )

    def _find_status(self, name: bytes) -> tuple[int, int] | None:
        try:
            status = os.lstat(b"%s/%s" % (self._directory, name))
        except OSError:
            return None
        return status.st_size, status.st_mtime_ns

    def _take_snapshot(self, *, is_forced: bool) -> Snapshot | None:
        """List the files, or return None if the budget is spent."""
        if not is_forced and self._seconds_left <= 0:
            return None
        started_at = time.thread_time()
        snapshot = _list_files(self._directory, math.inf if is_forced else started_at + self._seconds_left)
        self._seconds_left -= 0 if is_forced else time.thread_time() - started_at
        return snapshot


def _name_note(position: int) -> str:
    return f"files of step {position + 1}"


def _drop_deleted(note: _Note, present: Snapshot) -> bool:
    """Remove the deleted files from a note, and return whether there were any."""
    count = len(note.files)
    note.files = [file for file in note.files if file[0] in present]
    return len(note.files) < count


def _list_files(root: bytes, deadline: float) -> Snapshot | None:
    files: Snapshot = {}
    pending = [root]
    while pending:
        with contextlib.suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if time.thread_time() >= deadline:
                    return None
                with contextlib.suppress(FileNotFoundError):
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
                    else:
                        status = entry.stat(follow_symlinks=False)
                        files[entry.path[len(root) + 1 :]] = status.st_size, status.st_mtime_ns
    return files
