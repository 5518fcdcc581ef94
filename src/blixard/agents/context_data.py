"""Records what tools change in a run's context, so that a replay that skips them repeats the changes."""

from __future__ import annotations

import secrets
import threading
import weakref
from collections.abc import Iterable
from typing import Any, NoReturn  # Changes are JSON.

from blixard.agents.plain_data import apply_edit, copy_data, list_edits
from blixard.agents.runs import get_steps
from blixard.domain.values.converters import NotCarried
from blixard.errors import StepChanged, UnsafeRun
from blixard.job.context import JobContext
from blixard.job.current import current_job

Change = dict[str, Any]
"""The ``edits`` between two starts or ends of units of work, with an ``id``, and the ``units`` that were running."""
_LEDGERS: weakref.WeakKeyDictionary[JobContext, _Ledger] = weakref.WeakKeyDictionary()


class _Ledger:
    """The state of one attempt."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.groups: dict[tuple[int, ContextWatch | None], _Group] = {}
        self.applied: set[str] = set()
        """The ids of the changes that the attempt has made or repeated."""
        self.stored = set(current_job().list_stored_steps(with_errors=False))
        """The names of the steps that the attempt skips."""


class _Group:
    """The open watches with one context and one parent. Nothing says which of the running ones has made a change."""

    def __init__(self, context: object) -> None:
        self.context = context
        self.watches: list[ContextWatch] = []
        self.changes: list[Change] = []
        """The changes that a replay could reach after those of a unit that starts now."""
        self._copy: object = None

    def record(self, ledger: _Ledger) -> None:
        """Attribute the changes since the last call to the units that are running."""
        before = self._copy
        self.reset()
        running = [watch.name for watch in self.watches if watch.is_running]
        if running and (edits := list_edits(before, self._copy)):
            self.add({"id": secrets.token_hex(8), "units": running, "edits": edits}, ledger)

    def reset(self) -> None:
        self._copy = copy_data(self.context)

    def add(self, change: Change, ledger: _Ledger) -> None:
        ledger.applied.add(change["id"])
        self.changes.append(change)
        for watch in self.watches:
            watch.changes.append(change)


class ContextWatch:
    """Observes a context from now until ``finish`` or ``close``, while one unit of work runs. Thread-safe.

    ``parent`` is the watch of the unit that contains this one. ``name`` is that of the unit's step. Without one, a
    replay cannot tell whether the unit has finished, and refuses to skip the units that have overlapped with it.
    A watch that is created with ``is_running=False`` needs ``start`` and ``close``.
    """

    def __init__(
        self, context: object, parent: ContextWatch | None = None, *, name: str = "", is_running: bool = True
    ) -> None:
        self.name = name or secrets.token_hex(8)
        self.is_running = False
        self._closes_itself = is_running
        self._ledger = _get_ledger()
        self._key = id(context), parent
        with self._ledger.lock:
            self._group = self._ledger.groups.setdefault(self._key, _Group(context))
            self._group.watches.append(self)
            self.changes = list(self._group.changes)
        if is_running:
            self.start()

    def start(self) -> None:
        with self._ledger.lock:
            self._group.record(self._ledger)
            self.is_running = True

    def must_wait(self) -> bool:
        """Before the unit runs, return whether a replay is still loading the earlier changes of a parallel one."""
        self._ledger.stored.discard(self.name)
        return any(watch.name in self._ledger.stored for watch in list(self._group.watches))

    def finish(self) -> object:
        """Return the JSON to store with the unit's result, or None if nothing has changed."""
        with self._ledger.lock:
            self._group.record(self._ledger)
            self.is_running = False
            stored = {"unit": self.name, "changes": list(self.changes)} if self.changes else None
            if self._closes_itself:
                self.close()
        return stored

    def close(self) -> None:
        """End the watch, once the unit's result is stored or it has failed."""
        group = self._group
        with self._ledger.lock:
            if self not in group.watches:
                return
            if self.is_running and len(group.watches) > 1:
                group.record(self._ledger)
            group.watches.remove(self)
            names = {watch.name for watch in group.watches}
            group.changes = [change for change in group.changes if names.intersection(change["units"])]
            if not names:
                del self._ledger.groups[self._key]


def _get_ledger() -> _Ledger:
    job = current_job()
    return _LEDGERS.get(job) or _LEDGERS.setdefault(job, _Ledger())


def mark_skipped(names: Iterable[str]) -> None:
    """Declare that these units have finished in an earlier attempt, although they are not steps."""
    _get_ledger().stored.update(names)


def apply_changes(context: object, stored: Any, label: str, parent: ContextWatch | None = None) -> None:
    """Repeat the changes that ``finish`` has returned, unless this attempt has made them already.

    Fails the job if some of them may belong to a unit that has not finished, which would make them again.
    """
    ledger = _get_ledger()
    with ledger.lock:
        changes = [change for change in stored["changes"] if change["id"] not in ledger.applied] if stored else []
        if not changes:
            return
        others = {unit for change in changes for unit in change["units"]} - {stored["unit"]}
        if not others <= ledger.stored:
            _refuse_overlap(label)
        group = ledger.groups.get((id(context), parent)) or _Group(context)
        is_observed = any(watch.is_running for watch in group.watches)
        if is_observed:
            group.record(ledger)
        for change in changes:
            _apply(context, change, label)
            group.add(change, ledger)
        if is_observed:
            group.reset()


def _apply(context: object, change: Change, label: str) -> None:
    try:
        for edit in change["edits"]:
            apply_edit(context, edit)
    except (NotCarried, LookupError, AttributeError, TypeError, ValueError) as error:
        hint = (
            "start the run with the same context (deps) in every attempt, and name the classes of its values in its "
            "annotations; `blixard retry --new-code` then continues"
        )
        message = f"the changes of {label!r} do not fit the run's context: {type(error).__name__}: {error}"
        get_steps().refuse(StepChanged(message, hint=hint))


def _refuse_overlap(label: str) -> NoReturn:
    get_steps().refuse(
        UnsafeRun(
            f"the run's context (deps) changed while {label!r} overlapped with other work, so a replay cannot tell "
            "which changes to repeat",
            hint="run the tools that change the context one at a time, or return the data; `blixard rerun ID` starts "
            "a new job",
        )
    )
