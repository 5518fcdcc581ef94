"""Read the children of a job, and the jobs connected to it by dependencies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.job import Job
from blixard.domain.outcome import OutcomeKind
from blixard.domain.rules.limits import MAX_BATCH_JOBS, MAX_TREE_JOBS
from blixard.domain.state_machine import JobState
from blixard.protocol.tree import AwaitedChildren

JOBS_PER_SCAN = 10_000

_after_decoder = msgspec.json.Decoder(list[list[list[str | int]]])
_ids_decoder = msgspec.json.Decoder(list[str])
_counts_decoder = msgspec.json.Decoder(dict[JobState, int])
_summary_decoder = msgspec.json.Decoder(tuple[int | None, int | None, str | None])


class TreeMember(msgspec.Struct, kw_only=True):
    """A job or a whole map. ``after`` has the ids of its dependencies, and ``failed`` that of its first failed job."""

    id: str
    name: str
    is_map: bool
    is_workflow: bool
    is_child: bool
    runs_again: bool
    after: list[str]
    counts: dict[JobState, int]
    created_at: int
    started_at: int | None
    finished_at: int | None
    failed: str | None


def _to_member(row: Row) -> TreeMember:
    state = JobState(as_text(row[7]))
    return TreeMember(
        id=as_text(row[0]),
        name=as_text(row[1]),
        is_map=bool(row[2]),
        is_workflow=bool(row[3]),
        is_child=bool(row[4]),
        runs_again=bool(row[5]),
        after=[str(edge[0]) for edges in _after_decoder.decode(as_text(row[6])) for edge in edges],
        counts={state: 1},
        created_at=as_int(row[8]),
        started_at=as_optional_int(row[9]),
        finished_at=as_optional_int(row[10]),
        failed=as_text(row[0]) if state is JobState.FAILED else None,
    )


class TreeRepository(Repository):
    async def members(self, namespace: str, job_id: str) -> list[TreeMember]:
        """Return a job's children, or else its pipeline, in submission order. A job on its own has neither."""
        scope: Params = {"namespace": namespace, "limit": MAX_TREE_JOBS}
        rows = await self._database.read(self._sql["list_tree_members"], {**scope, "id": job_id})
        members = [_to_member(row) for row in rows]
        if len(members) == 1 and not members[0].is_child:
            return []
        if maps := {member.id: member for member in members if member.is_map}:
            for row in await self._database.read(self._sql["summarize_maps"], {**scope, "ids": encode(list(maps))}):
                member = maps[as_text(row[0])]
                member.counts = _counts_decoder.decode(as_text(row[1]))
                member.started_at, member.finished_at, member.failed = _summary_decoder.decode(as_text(row[2]))
        return members

    async def count_awaited_children(self, namespace: str, jobs: Iterable[Job]) -> dict[str, AwaitedChildren]:
        """Count the children of those jobs that are waiting for them. Other jobs cause no read."""
        ids = [
            job.id
            for job in jobs
            if job.spec.workflow and job.state is JobState.PENDING and job.outcome is OutcomeKind.SUSPENDED
        ]
        if not ids:
            return {}
        params: Params = {"namespace": namespace, "ids": encode(ids)}
        rows = await self._database.read(self._sql["count_awaited_children"], params)
        return {as_text(row[0]): AwaitedChildren(unfinished=as_int(row[1]), total=as_int(row[2])) for row in rows}

    async def pending_descendants(self, namespace: str, job_id: str, limit: int) -> list[str]:
        """Return descendants that are pending or blocked in a sequence, and likely to wait for different reasons."""
        params: Params = {"namespace": namespace, "id": job_id, "examined": MAX_TREE_JOBS, "limit": limit}
        return first_column(await self._database.read(self._sql["list_pending_descendants"], params))

    async def list_all_children(self, namespace: str, ids: Sequence[str]) -> list[str]:
        """Return the ids of these jobs' children, also those from before a continuation. They are read in pages."""
        found = await self._list_former_children(namespace, ids)
        params: Params = {"namespace": namespace, "ids": encode(ids), "parent": 0, "child": 0, "limit": MAX_BATCH_JOBS}
        while True:
            rows = await self._database.read(self._sql["list_children_of_jobs"], params)
            found += [as_text(row[0]) for row in rows]
            if len(rows) < MAX_BATCH_JOBS:
                return found
            params = {**params, "parent": rows[-1][1], "child": rows[-1][2]}

    async def _list_former_children(self, namespace: str, ids: Sequence[str]) -> list[str]:
        """A continuation deletes the rows in ``children``. ``jobs.parent`` stays, but has no complete index."""
        rows = await self._database.read(self._sql["list_continued_jobs"], {"namespace": namespace, "ids": encode(ids)})
        parents = [as_int(row[0]) for row in rows]
        found: list[str] = []
        after = min(parents, default=None)
        while after is not None:
            params: Params = {"parents": encode(parents), "after": after, "limit": JOBS_PER_SCAN}
            (row,) = await self._database.read(self._sql["scan_former_children"], params)
            found += _ids_decoder.decode(as_text(row[0]))
            after = as_optional_int(row[1])
        return found

    async def find_parents(
        self, namespace: str, ids: Sequence[str], *, any_history: bool = False
    ) -> dict[str, tuple[str, int]]:
        """Map those of the jobs that have a parent to its id and creation time.

        A workflow that has since continued as new counts only with ``any_history``.
        """
        params: Params = {"namespace": namespace, "ids": encode(ids), "any_history": int(any_history)}
        rows = await self._database.read(self._sql["find_parents_of_jobs"], params)
        return {as_text(row[0]): (as_text(row[1]), as_int(row[2])) for row in rows}
