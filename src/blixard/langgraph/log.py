"""The steps of one run of a graph, as a list of entries that a later attempt reads back before the graph continues."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any, NamedTuple, NoReturn  # An entry may hold any value.

from blixard.agents.attempt import make_step_name, to_plain
from blixard.errors import InvalidRequest, LimitExceeded, ValueRefused
from blixard.job.current import current_job
from blixard.job.units import enter_units
from blixard.langgraph.parts import Part, Parts

_MAX_LABEL_LENGTH = 100


class Entry(NamedTuple):
    kind: str
    data: Any
    """Plain JSON."""
    values: list[str]
    """The ids of parts."""


class RunLog:
    """Thread-safe, and its methods block. ``key`` identifies the run in every attempt."""

    def __init__(self, graph_name: str, key: str) -> None:
        self.parts = Parts()
        self.error: Exception | None = None
        """The error that has ended the run in an earlier attempt, unless the job has been retried since."""
        self._job = current_job()
        self._graph_name = graph_name
        self._suffix = f" [{key[:12]}]"
        self._count = 0
        self._refusal: InvalidRequest | None = None
        """Why a node's writes were not stored. LangGraph stores them in the background, and would continue."""
        self._lock = threading.Lock()  # An entry refers to the parts of those before it.

    def read(self) -> list[Entry]:
        """Return the entries of earlier attempts. Call it once, before ``append``."""
        entries = []
        for name in [name for name in self._job.list_stored_steps() if name.endswith(self._suffix)]:
            try:
                entries.append(self._run_step(name, None))
            except Exception as error:
                if not name.endswith(f": failure{self._suffix}"):
                    raise
                # An error that can no longer be loaded lets the run continue.
                self.error = None if isinstance(error, _NotStored) else error
        return entries

    def append(self, label: str, kind: str, data: object = None, values: Iterable[object] = ()) -> Entry:
        with self._lock:
            if self._refusal is not None and kind == "checkpoint":
                raise self._refusal
            name = self._make_name(label)
            try:
                outcome = self._make_outcome(name, kind, data, values)
            except (LimitExceeded, ValueRefused) as error:
                self._refusal = self._refusal or (error if kind == "writes" else None)
                raise
            return self._run_step(name, outcome)

    def _make_outcome(self, name: str, kind: str, data: object, values: Iterable[object]) -> object:
        new: dict[str, Part] = {}
        try:
            ids = [self.parts.split(value, new) for value in values]
        except ValueRefused as error:
            raise ValueRefused(f"{name}: {error.message}", hint=error.hint) from error.__cause__
        return to_plain({"kind": kind, "data": data, "values": ids, "parts": new}, name)

    def fail(self, error: Exception) -> NoReturn:
        """Store the run's error and raise it, so that a job that handles it takes the same path in a replay."""
        error = self._refusal or error  # The checkpoint with the same value may have failed first, but names no node.
        with self._lock:
            self._run_step(self._make_name("failure"), error)
        raise error

    def _make_name(self, label: str) -> str:
        return make_step_name(f"{self._graph_name[:_MAX_LABEL_LENGTH]}: {label}") + self._suffix

    def _run_step(self, name: str, outcome: object) -> Entry:
        def produce(_number: int) -> Any:
            if outcome is None or isinstance(outcome, Exception):
                raise outcome or _NotStored(name)
            return outcome

        with enter_units(None):  # A subgraph stores its checkpoints from within a node.
            stored = self._job.step(name, produce, self._count)
        self._count += 1
        self.parts.stored.update(stored["parts"])
        return Entry(stored["kind"], stored["data"], stored["values"])


class _NotStored(Exception):
    pass
