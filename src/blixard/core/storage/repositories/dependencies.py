"""Job dependencies: store jobs that wait for others, and propagate the outcomes of their parents."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.jobs import arguments_text, encode_inputs, get_delay_stamp, get_due_time
from blixard.core.storage.repositories.limits import build_cancel_excess
from blixard.core.storage.repositories.placement import StoredSpec
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.dependency import On
from blixard.domain.job import NewJob
from blixard.domain.rules.limits import MAX_CHILDREN, MAX_SLICE_BYTES
from blixard.domain.state_machine import JobState

EDGES_PER_STATEMENT = 250
STATEMENTS_PER_TRANSACTION = 8
"""Each statement advances one level in the graph. The limit keeps the commit short for other writers."""


_numbers = msgspec.json.Decoder(list[int])


class PlacedJob(msgspec.Struct, frozen=True):
    """A job ready for insertion, with its id, spec and dependencies. ``after`` is in its stored form."""

    id: str
    job: NewJob
    spec: StoredSpec
    max_retries: int
    max_lost: int
    batch: str | None
    batch_index: int | None
    after: str | None
    expires: float | None = None
    total_timeout: float | None = None


class ParentLease(msgspec.Struct, frozen=True):
    """The lease of an attempt that submits child jobs."""

    job_id: str
    session: str
    attempt: int
    max_children: int = MAX_CHILDREN
    """The number of unfinished children at which no more are stored."""
    has_few_children: bool = False
    """Whether counting them is known to be quick."""


def _lease_params(parent: ParentLease | None) -> dict[str, str | int | None]:
    if parent is None:
        return {"parent_id": None, "session": None, "attempt": None, "most": MAX_CHILDREN}
    return {
        "parent_id": parent.job_id,
        "session": parent.session,
        "attempt": parent.attempt,
        "most": parent.max_children,
    }


class ParentJob(msgspec.Struct, frozen=True):
    """A dependency of a job. ``settled`` is its state when the dependency was resolved, or None until then."""

    id: str
    on: On
    state: JobState
    settled: JobState | None


class PipelineJob(msgspec.Struct, frozen=True):
    """A job in a failed pipeline.

    ``seq`` is its sequence number, and ``parents`` holds those of the jobs and maps it depends on; maps have negative
    numbers. ``batch`` is the number of the job's own map, if other jobs wait for that map.
    """

    id: str
    seq: int
    spec_id: int
    class_id: int
    state: JobState
    parents: tuple[int, ...]
    batch: int | None
    attempt: int
    created_at: int
    sequence: str | None = None


def _to_pipeline_jobs(rows: Sequence[Row]) -> list[PipelineJob]:
    return [
        PipelineJob(
            as_text(row[0]),
            as_int(row[1]),
            as_int(row[2]),
            as_int(row[3]),
            JobState(as_text(row[4])),
            tuple(_numbers.decode(as_text(row[5]))),
            None if row[6] is None else as_int(row[6]),
            as_int(row[7]),
            as_int(row[8]),
            as_optional_text(row[9]),
        )
        for row in rows
        if row[0] is not None
    ]


def _to_row(placed: PlacedJob, now: int) -> tuple[object, ...]:
    job, unique = placed.job, placed.job.unique
    run_at = get_due_time(job, now)
    return (
        placed.id,
        placed.spec.id,
        placed.spec.class_id,
        job.priority,
        run_at,
        placed.max_retries,
        placed.max_lost,
        arguments_text(job.arguments),
        job.arguments_blob,
        encode_inputs(job),
        placed.batch,
        placed.batch_index,
        placed.after,
        encode(job.results) if job.results else None,
        None if placed.expires is None else run_at + int(placed.expires * 1e6),
        None if placed.total_timeout is None else now + int(placed.total_timeout * 1e6),
        *(
            (None, None, None, None)
            if unique is None
            else (
                unique.key,
                unique.scope,
                None if unique.seconds is None else now + int(unique.seconds * 1e6),
                unique.policy,
            )
        ),
        encode(job.headers) if job.headers else None,
        get_delay_stamp(job, now),
    )


class DependencyRepository(Repository):
    async def add(
        self,
        namespace: str,
        jobs: Sequence[PlacedJob],
        now: int,
        parent: ParentLease | None = None,
        *,
        strict: Sequence[int] = (),
        preceding: Sequence[tuple[Statement, Params]] = (),
        following: Sequence[tuple[Statement, Params]] = (),
        actor: int | None = None,
    ) -> set[str]:
        """Store jobs, parents before children, and return the ids of the new ones.

        Nothing is stored if the lease of ``parent`` has ended. ``actor`` defaults to the parent's. In the classes
        ``strict``, jobs that exceed a strict limit are cancelled. ``preceding`` runs first, and ``following`` last.

        Raises ``ConstraintFailed``, storing nothing, if a dependency does not exist.
        """
        rows = encode([_to_row(placed, now) for placed in jobs])
        params: Params = {"namespace": namespace, "jobs": rows, "now": now, "actor": actor, **_lease_params(parent)}
        is_bounded = parent is not None and parent.has_few_children and not any(placed.after for placed in jobs)
        statement = self._sql["add_linked_jobs"].quick_if(is_bounded)
        if not (strict or preceding or following):
            return set(first_column(await self._database.write(statement, params)))
        ids = [placed.id for placed in jobs]
        before = await self.get_states(namespace, ids)
        cancellations = [build_cancel_excess(self._sql, now, classes=strict)] if strict else []
        counts = await self._database.transaction([*preceding, (statement, params), *cancellations, *following])
        if counts[len(preceding)] == len(ids):
            return set(ids)
        return (await self.get_states(namespace, ids)).keys() - before.keys()

    async def add_unique(
        self,
        namespace: str,
        jobs: Sequence[PlacedJob],
        now: int,
        *,
        strict: Sequence[int] = (),
        following: Sequence[tuple[Statement, Params]] = (),
        actor: int | None = None,
    ) -> None:
        """Atomically store jobs, some with unique keys. A job with policy ``return`` is skipped if its key is taken.

        Raises ``ConstraintFailed``, storing nothing, if a key is taken under another policy or a dependency is missing.
        """
        wanted = encode([(placed.id, u.key, u.policy, u.from_job) for placed in jobs if (u := placed.job.unique)])
        keys: Params = {"namespace": namespace, "wanted": wanted, "now": now}
        rows: Params = {
            "namespace": namespace,
            "jobs": encode([_to_row(placed, now) for placed in jobs]),
            "now": now,
            "actor": actor,
            **_lease_params(None),
        }
        await self._database.transaction(
            [
                (self._sql["free_unique_keys"], keys),
                (self._sql["replace_unique_jobs"], keys),
                (self._sql["add_linked_jobs"], rows),
                (self._sql["record_untaken_keys"], keys),
                *([build_cancel_excess(self._sql, now, classes=strict)] if strict else []),
                *following,
            ]
        )

    def build_mark_inheriting(self, namespace: str, ids: Sequence[str]) -> list[tuple[Statement, Params]]:
        """Build the writes that mark new children as inheriting their parent's options, and apply pauses to them."""
        params: Params = {"namespace": namespace, "ids": encode(ids)}
        return [(self._sql[name], params) for name in ("mark_inheriting_children", "hold_inheriting_children")]

    async def get_states(self, namespace: str, ids: Sequence[str]) -> dict[str, JobState]:
        """Return the states of the jobs that exist."""
        rows = await self._database.read(self._sql["find_states"], {"namespace": namespace, "ids": encode(ids)})
        return {as_text(row[0]): JobState(as_text(row[1])) for row in rows}

    async def list_parents(self, namespace: str, job_id: str, limit: int) -> list[ParentJob]:
        """Return the jobs that a job depends on, unfinished ones first."""
        params: Params = {"namespace": namespace, "id": job_id, "limit": limit}
        rows = await self._database.read(self._sql["list_parents"], params)
        return [
            ParentJob(
                as_text(row[0]),
                On(as_text(row[1])),
                JobState(as_text(row[2])),
                None if as_optional_text(row[3]) is None else JobState(as_text(row[3])),
            )
            for row in rows
        ]

    async def find_failed_pipeline(self, namespace: str, job_id: str, limit: int) -> tuple[list[PipelineJob], bool]:
        """Return a job and everything that failed or was cancelled with it, oldest first.

        The second value is whether the list is complete. ``limit`` counts both jobs and maps.
        """
        params: Params = {"namespace": namespace, "id": job_id, "limit": limit}
        rows = await self._database.read(self._sql["find_failed_pipeline"], params)
        return _to_pipeline_jobs(rows), len(rows) < limit

    async def find_failed_dependencies(
        self, namespace: str, ids: Sequence[str], limit: int, *, since: int | None
    ) -> tuple[list[PipelineJob], bool]:
        """Return up to ``limit`` jobs, oldest first: these, and the failed and cancelled ones that they depend on.

        Jobs that were reopened after the event at position ``since`` are left out. The second value is whether the
        search ended before the limit.
        """
        params: Params = {"namespace": namespace, "ids": encode(ids), "limit": limit, "since": since}
        rows = await self._database.read(self._sql["find_failed_dependencies"], params)
        return _to_pipeline_jobs(rows), len(rows) < limit

    async def has_unresolved(self) -> bool:
        """Return whether any finished job has dependents that have not been updated yet."""
        return bool((await self._database.read(self._sql["has_settling"]))[0][0])

    async def resolve(self, now: int) -> tuple[int, bool]:
        """Update dependents of finished jobs in one bounded commit. Return how many, and whether none remain."""
        params: Params = {"now": now, "limit": EDGES_PER_STATEMENT, "budget": MAX_SLICE_BYTES}
        settling: Params = {**params, "budget": MAX_SLICE_BYTES // STATEMENTS_PER_TRANSACTION}
        counts = await self._database.transaction(
            [
                (self._sql["cancel_children"], params),
                *[(self._sql["settle_dependencies"], settling)] * STATEMENTS_PER_TRANSACTION,
                (self._sql["forget_cancelled_parents"], {}),
            ]
        )
        # A cancellation that is done with one level may have passed on to the next.
        is_done = not (counts[0] or counts[-2] or (counts[-1] and await self.has_unresolved()))
        return sum(counts[:-1]), is_done
