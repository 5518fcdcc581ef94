"""Leases: claiming, starting, finishing and revoking. Every write is guarded by state, attempt and session."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from operator import itemgetter
from typing import Any

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import (
    as_int,
    as_optional_int,
    as_optional_text,
    as_text,
    decode_headers,
    encode,
    encode_error_column,
    parse_inputs,
)
from blixard.core.storage.statements import Repository
from blixard.domain.artifact import Artifact
from blixard.domain.identifiers.ids import LOCAL_SESSION
from blixard.domain.job_limits import PREFER_SECONDS
from blixard.domain.lease import AttemptProgress, AttemptRef, BoundResult, ClaimedJob, FinishedAttempt, StartedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_ATTEMPTS, MAX_SLICE_BYTES
from blixard.domain.rules.run_age import RunAge
from blixard.domain.state_machine import JobState

MAX_QUICK_CLAIM = 8
"""A claim of up to this many jobs takes less than a millisecond."""
CANDIDATES_PER_JOB = 3
"""Candidates read per requested job, across all lanes. At least one is read per lane."""
MIN_CANDIDATES = 256
SPARE_CANDIDATES = 16
"""Extra candidates per lane, which replace those that compete for the same limit key."""
_earlier_decoder = msgspec.json.Decoder(tuple[str | None, str | None, int])
"""What earlier attempts have left: a checkpoint's files and metadata, and whether they have emitted."""
_checkpoint_decoder = msgspec.json.Decoder(tuple[Artifact, ...])
_results_decoder = msgspec.json.Decoder(tuple[BoundResult, ...])
_retry_decoder = msgspec.json.Decoder(RetryPolicy)
_AGES = tuple(RunAge)
MAX_NUMBER = (1 << 63) - 1


class Pick(msgspec.Struct, frozen=True, array_like=True):
    """A request for at most ``max_jobs`` jobs of a lane."""

    lane: int
    max_jobs: int
    is_sized: bool = False
    prefers_others: bool = False
    """Whether the worker lacks a label that the jobs prefer."""
    may_sleep: bool = False
    """Whether classes of the lane may have left the claim order to wait for a token."""
    job: int | None = None
    """The sequence number of the only job to claim, in place of the lane's next one."""


class LaneState(msgspec.Struct, frozen=True):
    """What a session could claim from a lane."""

    lane: int
    max_jobs: int
    rank: int | None
    """None if no job is claimable. In a lane with keys, this is the rank of the next job."""
    next_at: int | None
    """When a job may become claimable through the passage of time alone."""


class EndedJob(msgspec.Struct, frozen=True):
    """A job whose attempt was just ended, with its new state."""

    job_id: str
    state: JobState
    class_id: int
    batch: str | None


class FinishResult(msgspec.Struct, frozen=True):
    """The attempts ended by a report. ``with_dependents`` means other jobs may wait for them or their batches."""

    refs: set[AttemptRef]
    with_dependents: bool


class RetryState(msgspec.Struct, frozen=True):
    failures: int
    policy: RetryPolicy


def _claimed_job_from_row(row: Sequence[Any], now: int) -> ClaimedJob:  # Any, since casting each column is slow.
    (
        namespace,
        job_id,
        attempt,
        spec,
        arguments,
        blob,
        inputs,
        _,
        _,
        _,
        deadline,
        results,
        unstarted,
        lost,
        root,
        headers,
        earlier,
        age,
        types,
    ) = row
    checkpoint, checkpoint_metadata, has_emitted = (
        (None, None, 0) if earlier is None else _earlier_decoder.decode(earlier)
    )
    return ClaimedJob(
        ref=AttemptRef(namespace, job_id, attempt),
        spec=spec,
        arguments=msgspec.Raw(arguments.encode() or b"[]"),
        arguments_blob=blob,
        inputs=parse_inputs(inputs),
        time_left=None if deadline is None else (deadline - now) / 1e6,
        results=() if results is None else _results_decoder.decode(results),
        unstarted_claims=unstarted or 0,
        lost=lost,
        scheduled_root=root,
        headers=None if headers is None else decode_headers(headers),
        checkpoint=() if checkpoint is None else _checkpoint_decoder.decode(checkpoint),
        checkpoint_metadata=checkpoint_metadata,
        age=_AGES[age],
        types=types,
        has_emitted=bool(has_emitted),
    )


def _claimed_jobs_from_rows(rows: list[Row], now: int) -> list[ClaimedJob]:
    rows.sort(key=itemgetter(7, 8))
    return [_claimed_job_from_row(row, now) for row in rows]


def _ref_from_row(row: Sequence[Any]) -> AttemptRef:  # Any, as above
    return AttemptRef(row[0], row[1], row[2])


def _lane_params(session: str, picks: Sequence[Pick], want: int, now: int) -> Params:
    return {"session": session, "picks": encode(picks), "want": want, "now": now, "reserved": int(PREFER_SECONDS * 1e6)}


class LeaseRepository(Repository):
    async def claim(
        self,
        *,
        session: str,
        worker: str,
        number: int,
        classes: Iterable[int],
        want: int,
        now: int,
        is_small: bool = False,
    ) -> list[ClaimedJob]:
        """Lease up to ``want`` due jobs in priority order. A repeated ``number`` claims none; see ``list_claimed``."""
        params: Params = {
            "session": session,
            "worker": worker,
            "number": number,
            "classes": encode(list(classes)),
            "want": want,
            "budget": MAX_SLICE_BYTES,
            "now": now,
        }
        statement = msgspec.structs.replace(self._sql["claim_jobs"], quick=is_small or want <= MAX_QUICK_CLAIM)
        return _claimed_jobs_from_rows(await self._database.write(statement, params), now)

    async def has_few_due(self, classes: Sequence[int]) -> bool:
        """Return whether a quick claim could take all due jobs of these classes."""
        params: Params = {"classes": encode(classes), "few": MAX_QUICK_CLAIM}
        return not await self._database.read(self._sql["has_many_due"], params)

    async def claim_limited(
        self, *, session: str, worker: str, number: int, picks: Sequence[Pick], want: int, now: int, unsized_mb: int
    ) -> list[ClaimedJob]:
        """Lease up to ``want`` due jobs from ``picks``, atomically checking limits, quota, fair shares and sizes.

        ``unsized_mb`` is the memory assumed for a job that declares none.
        """
        most = max(pick.max_jobs for pick in picks)
        spare = min(most - 1, SPARE_CANDIDATES)
        candidates = max(CANDIDATES_PER_JOB * want, MIN_CANDIDATES)
        params: Params = {
            **_lane_params(session, picks, want, now),
            "worker": worker,
            "number": number,
            "candidates": candidates,
            "budget": MAX_SLICE_BYTES,
            "heads": min(most + spare, candidates // len(picks) + 1),
            "unsized_mb": unsized_mb,
        }
        return _claimed_jobs_from_rows(await self._database.write(self._sql["claim_limited_jobs"], params), now)

    async def wake_classes(self, picks: Sequence[Pick], now: int) -> None:
        """Return the classes whose keys have a token again to the claim order of the picked lanes."""
        await self._database.write(self._sql["wake_classes"], {"picks": encode(picks), "now": now})

    async def find_lane_states(self, session: str, picks: Sequence[Pick], want: int, now: int) -> list[LaneState]:
        """Return the states of the picked lanes, except those whose common concurrency limit is reached."""
        rows = await self._database.read(self._sql["find_lane_states"], _lane_params(session, picks, want, now))
        return [
            LaneState(as_int(lane), as_int(max_jobs), as_optional_int(rank), as_optional_int(next_at))
            for lane, max_jobs, rank, next_at in rows
        ]

    async def list_claimed(self, session: str, number: int, now: int) -> list[ClaimedJob]:
        """Return the jobs that the sync ``number`` claimed and the session still holds."""
        rows = await self._database.read(self._sql["find_claimed"], {"session": session, "number": number})
        return _claimed_jobs_from_rows(rows, now)

    async def start(self, session: str, started: Sequence[StartedAttempt], now: int) -> None:
        """Mark attempts as started at ``now``. Stale reports are ignored."""
        reports = [(s.ref.namespace, s.ref.job_id, s.ref.attempt, now) for s in started]
        params: Params = {"session": session, "reports": encode(reports), "now": now}
        await self._database.write(self._sql["start_attempts"], params)

    async def record_progress(self, session: str, reports: Sequence[AttemptProgress], now: int) -> None:
        """Store the latest progress of each attempt. Stale reports are ignored."""
        params: Params = {"session": session, "reports": encode(reports), "now": now}
        await self._database.write(self._sql["note_progress"], params)

    async def finish(
        self,
        namespace: str,
        session: str,
        finished: Sequence[FinishedAttempt],
        retry_at: dict[AttemptRef, int],
        now: int,
    ) -> FinishResult:
        """Finish attempts and return those that changed. Stale reports are ignored."""
        if typed := [
            (*msgspec.structs.astuple(item.ref), item.outcome.types) for item in finished if item.outcome.types
        ]:
            # This has its own commit, so that no result is ever stored without its types.
            await self._database.write(self._sql["add_result_types"], {"session": session, "reports": encode(typed)})
        completed: dict[str, FinishedAttempt] = {}
        others = []
        for item in finished:
            if _is_simple_completion(item, namespace) and item.ref.job_id not in completed:
                completed[item.ref.job_id] = item
            else:
                others.append(item)
        completing = self._complete(namespace, session, completed, now)
        if others:
            *ended, _ = await asyncio.gather(
                completing,
                self._finish(session, others, retry_at, now),
                self._refund_tokens(session, others, now),  # reads the outcomes written above, in the same commit
            )
            rows = [row for part in ended for row in part]
        else:
            rows = await completing
        refs = {_ref_from_row(row) for row in rows}
        return FinishResult(refs, any(row[3] for row in rows))

    async def _complete(
        self, namespace: str, session: str, completed: dict[str, FinishedAttempt], now: int
    ) -> list[Row]:
        if not completed:
            return []
        reports = {
            job_id: (
                item.ref.attempt,
                _get_start_time(item.outcome, now),
                _result_text(item.outcome),
                item.outcome.exit_code,
            )
            for job_id, item in completed.items()
        }
        params: Params = {"namespace": namespace, "session": session, "reports": encode(reports), "now": now}
        return await self._database.write(self._sql["complete_attempts"], params)

    async def _finish(
        self, session: str, finished: Sequence[FinishedAttempt], retry_at: dict[AttemptRef, int], now: int
    ) -> list[Row]:
        if not finished:
            return []
        reports = [_encode_report(item, retry_at.get(item.ref), now) for item in finished]
        params: Params = {"session": session, "reports": encode(reports), "max_attempts": MAX_ATTEMPTS, "now": now}
        return await self._database.write(self._sql["finish_attempts"], params)

    async def _refund_tokens(self, session: str, finished: Sequence[FinishedAttempt], now: int) -> list[Row]:
        """Refund the rate limit tokens of attempts that never started."""
        refs = [
            item.ref
            for item in finished
            if item.outcome.kind is OutcomeKind.RELEASED and item.outcome.started_at is None
        ]
        if not refs:
            return []
        params: Params = {"session": session, "refs": encode(refs), "now": now}
        return await self._database.write(self._sql["return_tokens"], params)

    async def find_already_finished(self, session: str, reports: Iterable[FinishedAttempt]) -> set[AttemptRef]:
        """Return the attempts that this session already finished, whose reports are duplicates rather than stale."""
        outcomes = [(*msgspec.structs.astuple(report.ref), report.outcome.kind) for report in reports]
        params: Params = {"session": session, "reports": encode(outcomes)}
        return {_ref_from_row(row) for row in await self._database.read(self._sql["find_attempt_outcomes"], params)}

    async def get_retry_states(self, refs: Iterable[AttemptRef]) -> dict[tuple[str, str], RetryState]:
        """Return each job's failure count and retry policy, keyed by (namespace, job id)."""
        ids = [(ref.namespace, ref.job_id) for ref in refs]
        rows = await self._database.read(self._sql["find_retry_facts"], {"ids": encode(ids)})
        return {
            (as_text(r[0]), as_text(r[1])): RetryState(
                as_int(r[2]), RetryPolicy() if r[3] is None else _retry_decoder.decode(as_text(r[3]))
            )
            for r in rows
        }

    async def list_cancelled(self, session: str) -> list[AttemptRef]:
        """Return a session's leases on jobs whose cancellation was requested."""
        return [
            _ref_from_row(row) for row in await self._database.read(self._sql["list_cancelled"], {"session": session})
        ]

    async def list_recalled(self, session: str, since: int) -> list[AttemptRef]:
        """Return the unstarted leases of a session whose queue or function was paused after ``since``."""
        params: Params = {"session": session, "since": since}
        return [_ref_from_row(row) for row in await self._database.read(self._sql["list_recalled"], params)]

    async def list_strict(self, session: str, first: int = -MAX_NUMBER, last: int = MAX_NUMBER) -> list[AttemptRef]:
        """Return the attempts that may not outlive their leases, among those with these claim numbers."""
        params: Params = {"session": session, "first": first, "last": last}
        return [_ref_from_row(row) for row in await self._database.read(self._sql["list_strict_leases"], params)]

    async def list_for_session(self, session: str) -> dict[AttemptRef, int]:
        """Return all leases of a session with the number of the sync that claimed each."""
        rows = await self._database.read(self._sql["list_leases"], {"session": session})
        return {_ref_from_row(row): as_int(row[3]) for row in rows}

    async def filter_held(self, session: str, refs: Collection[AttemptRef]) -> set[AttemptRef]:
        """Return the subset of ``refs`` that the session holds. The leader is asked only if any is missing locally."""
        rows = await self._database.read(self._sql["list_leases"].local_read(), {"session": session})
        held = {_ref_from_row(row) for row in rows}
        return set(refs) if held.issuperset(refs) else set(refs) & set(await self.list_for_session(session))

    async def is_held(self, session: str, ref: AttemptRef) -> bool:
        """Return whether the session holds this attempt."""
        params: Params = {"session": session, "namespace": ref.namespace, "id": ref.job_id, "attempt": ref.attempt}
        return bool(await self._database.read(self._sql["find_lease"], params))

    async def revoke(
        self, session: str, *, refs: Sequence[AttemptRef] | None, message: str, limit: int, now: int
    ) -> list[EndedJob]:
        """Revoke up to ``limit`` of a session's leases, or only ``refs``. Only started attempts count as lost."""
        params: Params = {
            "session": session,
            "refs": "[]" if refs is None else encode(refs),
            "message": message,
            "limit": limit,
            "budget": MAX_SLICE_BYTES,
            "max_attempts": MAX_ATTEMPTS,
            "now": now,
        }
        rows = await self._database.write(self._sql["lose_leases"], params)
        return [EndedJob(as_text(r[0]), JobState(as_text(r[1])), as_int(r[2]), as_optional_text(r[3])) for r in rows]

    async def revoke_local_runs(self, is_host_gone: Callable[[], bool], now: int) -> list[EndedJob]:
        """Revoke the leases of a killed sandbox host. They are read first, since the next host has the same session."""
        refs = list(await self.list_for_session(LOCAL_SESSION))
        if not refs or not is_host_gone():
            return []
        return await self.revoke(
            LOCAL_SESSION, refs=refs, message="the job's worker was lost", limit=len(refs), now=now
        )


def _is_simple_completion(item: FinishedAttempt, namespace: str) -> bool:
    """Return whether this outcome can take the ``complete_attempts`` fast path."""
    outcome = item.outcome
    return (
        outcome.kind is OutcomeKind.COMPLETED
        and outcome.error is None
        and outcome.not_kept is None
        and outcome.times is None
        and not outcome.output_bytes
        and outcome.result_blob is None
        and item.ref.namespace == namespace
    )


def _get_start_time(outcome: Outcome, now: int) -> int | None:
    """Return the attempt's start time: ``now`` minus the duration that the worker measured.

    The worker's absolute times are not used, because retention must not depend on a worker's clock.
    """
    if outcome.started_at is None or outcome.finished_at is None:
        return None
    return now - max(0, outcome.finished_at - outcome.started_at)


def _result_text(outcome: Outcome) -> str | None:
    """Return the result as JSON text; None for null."""
    result = None if outcome.result is None else bytes(outcome.result)
    return None if result is None or result == b"null" else result.decode()


def _encode_report(item: FinishedAttempt, retry_at: int | None, now: int) -> tuple[object, ...]:
    """Build one element of the ``reports`` parameter of ``finish_attempts``."""
    ref, outcome = item.ref, item.outcome
    return (
        ref.namespace,
        ref.job_id,
        ref.attempt,
        outcome.kind,
        _get_start_time(outcome, now),
        now,
        outcome.exit_code,
        _result_text(outcome),
        outcome.result_blob,
        encode_error_column(outcome),
        outcome.error is None or outcome.error.retryable,
        retry_at,
    )
