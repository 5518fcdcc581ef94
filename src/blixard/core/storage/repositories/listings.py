"""Find the jobs that match a filter, by reading an index in steps of a bounded size."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import TypeVar

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.jobs import FAR_FUTURE
from blixard.core.storage.repositories.rows import as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.identifiers.ids import TURN_TAG
from blixard.domain.rules.batch import batch_job_id
from blixard.domain.rules.limits import MAX_SLICE_BYTES
from blixard.domain.state_machine import JobState
from blixard.domain.text.spec_text import CALL_HEADER, MAX_DECLARED_CALL
lazy from blixard.domain.text.spellings import list_spellings

Cursor = tuple[int, int]
"""A job's creation or end time, depending on the order, and its sequence number or its index in a batch."""
START: Cursor = (FAR_FUTURE, FAR_FUTURE)
T = TypeVar("T")


class Index(enum.StrEnum):
    """The source of a listing's candidates, which determines its order. Each value names a statement."""

    STATE = "scan_by_state"
    SPEC = "scan_by_spec"
    FAILED_SPEC = "scan_failed_by_spec"
    SCHEDULE = "scan_by_schedule"
    BATCH = "scan_by_batch"
    PARENT = "scan_by_parent"
    SEQUENCE = "scan_by_sequence"
    END = "scan_by_end"
    FAILED_END = "scan_failed_by_end"
    ERROR = "scan_by_error"
    PROBLEM = "scan_by_problem"


_BY_CREATION = {Index.STATE, Index.SPEC, Index.FAILED_SPEC, Index.SCHEDULE}


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """A ``JobFilter`` in the store's terms: times are microseconds, and ``schedule`` and ``parent`` are full ids."""

    namespace: str
    states: frozenset[JobState] = frozenset(JobState)
    name: str | None = None
    tag: str | None = None
    queue: str | None = None
    key: str | None = None
    workflows: bool = False
    specs: list[int] | None = None
    """If known, specs that include those of all matching jobs."""
    batch: str | None = None
    schedule: str | None = None
    parent: str | None = None
    sequence: str | None = None
    error: str | None = None
    problem: int | None = None
    since: int | None = None
    until: int | None = None
    ended_since: int | None = None
    ended_until: int | None = None


class ListedJob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    state: JobState
    at: int
    position: int

    @property
    def cursor(self) -> Cursor:
        return self.at, self.position


Scanned = tuple[list[ListedJob], Cursor | None]
"""The matching jobs, and where to continue unless the listing has ended."""


class Verdict(enum.StrEnum):
    """What a search has found in a job. Any other letter means that the job does not match."""

    MATCH = "m"
    TOO_LARGE = "l"
    ENCODED = "e"


class Findings(msgspec.Struct, frozen=True, array_like=True):
    """``verdicts`` has a letter for each job that the other filters select."""

    verdicts: str
    matches: list[ListedJob]


class Searched(msgspec.Struct, frozen=True, array_like=True):
    """One step of a search, whose candidates have ``size`` bytes. It has no findings if that exceeds the budget."""

    candidates: int
    size: int
    findings: Findings | None


_NO_SEARCH: Params = dict.fromkeys(
    ("budget", "text", "actor", "call", "longest_call", "in_call", "opaque", "in_json", "strings")
)


class ListingRepository(Repository):
    async def scan(self, selection: Selection, index: Index, step: int, cursor: Cursor = START) -> Scanned:
        """Check the ``step`` jobs that follow the cursor in an index."""
        params: Params = {**_NO_SEARCH, "step": step, **_build_cursor_params(selection, index, cursor)}
        return await self._scan(index, selection, params, list[ListedJob])

    async def search(
        self, selection: Selection, index: Index, step: int, cursor: Cursor, *, text: str | None, actor: str | None
    ) -> tuple[Searched, Cursor | None]:
        """Search the jobs that ``scan`` would return, unless several candidates exceed ``MAX_SLICE_BYTES`` together."""
        search = _build_search_params(text, actor, MAX_SLICE_BYTES)
        params: Params = {**search, "step": step, **_build_cursor_params(selection, index, cursor)}
        return await self._scan(index, selection, params, Searched)

    async def filter_ids(
        self, selection: Selection, ids: Sequence[str], *, text: str | None, actor: str | None
    ) -> list[str]:
        """Return those of the jobs that match."""
        params: Params = {**_build_search_params(text, actor, FAR_FUTURE), "step": len(ids), "ids": encode(ids)}
        searched, _ = await self._scan("scan_by_id", selection, params, Searched)
        assert searched.findings is not None
        return [job.id for job in searched.findings.matches]

    async def _scan(
        self, statement: str, selection: Selection, bounds: Params, result: type[T]
    ) -> tuple[T, Cursor | None]:
        shows_hidden = selection.tag == TURN_TAG or selection.batch or selection.schedule or selection.parent
        params: Params = {
            **msgspec.structs.asdict(selection),
            **bounds,
            "states": encode(sorted(selection.states)),
            "specs": None if selection.specs is None else encode(selection.specs),
            "hidden": None if shows_hidden else TURN_TAG,
        }
        ((matches, last),) = await self._database.read(self._sql[statement], params)
        cursor = None if last is None else msgspec.json.decode(as_text(last), type=Cursor)
        return msgspec.json.decode(as_text(matches), type=result), cursor

    async def find_specs(self, selection: Selection, limit: int = FAR_FUTURE) -> list[int] | None:
        """Return the value for ``Selection.specs``, ignoring each condition that ``limit`` or more specs meet."""
        texts = {"name": selection.name, "tag": selection.tag, "queue": selection.queue, "key": selection.key}
        params: Params = {**texts, "namespace": selection.namespace, "workflows": selection.workflows, "limit": limit}
        (row,) = await self._database.read(self._sql["find_spec_ids"], params)
        found = [msgspec.json.decode(as_text(ids), type=set[int]) for ids in row if ids is not None]
        complete = [ids for ids in found if len(ids) < limit]
        if len(complete) < len(found) and selection.states == {JobState.FAILED}:  # Few specs have failures.
            ((failed,),) = await self._database.read(self._sql["find_failed_spec_ids"], params)
            if failed is not None:
                complete.append(msgspec.json.decode(as_text(failed), type=set[int]))
        return sorted(set.intersection(*complete)) if complete else None

    async def have_more_jobs(self, specs: Sequence[int], count: int) -> bool:
        """Return whether these specs have more than ``count`` jobs in total."""
        rows = await self._database.read(self._sql["have_specs_more_jobs"], {"specs": encode(specs), "count": count})
        return bool(rows[0][0])

    async def count_by_key(self, namespace: str, key: str, queue: str | None) -> dict[JobState, int]:
        """Return the number of jobs with a fair-share or limit key, from counters."""
        params: Params = {"namespace": namespace, "key": key, "queue": queue}
        rows = await self._database.read(self._sql["count_jobs_of_key"], params)
        return msgspec.json.decode(as_text(rows[0][0]), type=dict[JobState, int])


def _build_search_params(text: str | None, actor: str | None, budget: int) -> Params:
    return {
        "budget": budget,
        "text": text,
        "actor": actor,
        "call": f'$."{CALL_HEADER}"',
        "longest_call": MAX_DECLARED_CALL,
        **{name: encode(texts) for name, texts in list_spellings(text or "")._asdict().items()},
    }


def _build_cursor_params(selection: Selection, index: Index, cursor: Cursor) -> Params:
    _, position = cursor
    if index in {Index.PARENT, Index.SEQUENCE}:
        return {"cursor": position}
    if index is Index.BATCH:
        assert selection.batch is not None
        return {"before": f"{selection.batch}/" if cursor == START else batch_job_id(selection.batch, position)}
    # SQLite seeks to only one upper bound, so the filter's becomes part of the cursor.
    until = selection.until if index in _BY_CREATION else selection.ended_until
    at, position = cursor if until is None else min(cursor, (until, 0))
    return {"cursor_at": at, "cursor": position}
