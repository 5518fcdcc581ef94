"""Update, cancel and retry jobs. Each change is a single conditional statement by primary key."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from functools import partial

from blixard.core.services.core import Core
from blixard.core.services.dispatch.avoidance import AvoidanceService
from blixard.core.services.jobs.retries import Retries
from blixard.core.services.views import job_view, requeued_view
from blixard.core.storage.repositories.jobs import ChangedJob
from blixard.domain.dependency import On
from blixard.domain.identifiers.ids import check_id
from blixard.domain.job import Job
from blixard.domain.lease import AttemptRef, FinishedAttempt, SyncRequest
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import MAX_DELAY_SECONDS
from blixard.domain.rules.batch import parent_type
from blixard.domain.rules.limits import (
    MAX_AFTER,
    MAX_BATCH_JOBS,
)
from blixard.domain.state_machine import REOPENABLE, UNFINISHED, JobState
from blixard.errors import (
    BatchNotFound,
    InvalidTransition,
    JobNotFound,
)
from blixard.protocol.jobs import (
    BatchCancelReply,
    CancelReply,
    JobView,
)

RETRYABLE = frozenset({OutcomeKind.FAILED, OutcomeKind.TIMED_OUT})


def _is_delayed(outcome: Outcome) -> bool:
    """Return whether the next attempt must wait: after a failure, or if the worker postponed the job."""
    if outcome.kind is OutcomeKind.RELEASED:
        return outcome.error is not None and outcome.error.retry_after is not None
    return outcome.kind in RETRYABLE


class JobCommandService:
    def __init__(self, core: Core) -> None:
        self._jobs = core.repositories.jobs
        self._sandboxes = core.repositories.sandboxes
        self._batches = core.repositories.batches
        self._schedules = core.repositories.schedules
        self._leases = core.repositories.leases
        self._dependencies = core.repositories.dependencies
        self._avoidance = AvoidanceService(core)
        self._retries = Retries(core)
        self._resolver = core.dependency_resolver
        self._clock = core.clock

    async def update_job_status(self, namespace: str, request: SyncRequest) -> list[AttemptRef]:
        """Store the progress, starts and outcomes that a worker reports.

        Each report is conditional on its attempt and session. Return the attempts whose outcomes were ignored because
        the session no longer held the lease.
        """
        finished = await self._avoidance.divert(request.session, request.finished)
        delays = await self._retry_delays(finished)
        now = self._clock.now()
        updates: list[Coroutine[None, None, None]] = []
        if request.progress:  # Record progress first, since a finished attempt rejects it.
            updates.append(self._leases.record_progress(request.session, request.progress, now))
        if request.started:
            updates.append(self._leases.start(request.session, request.started, now))
        if not finished:
            await asyncio.gather(*updates)
            return []
        retry_at = {ref: now + delay for ref, delay in delays.items()}
        finishing = self._leases.finish(namespace, request.session, finished, retry_at, now)
        if updates:
            _, ended = await asyncio.gather(asyncio.gather(*updates), finishing)
        else:
            ended = await finishing
        if ended.with_dependents:
            await self._resolver.resolve()
        stale = [item for item in finished if item.ref not in ended.refs] if len(ended.refs) < len(finished) else []
        if not stale:
            return []
        repeated = await self._leases.find_already_finished(request.session, stale)
        return [item.ref for item in stale if item.ref not in repeated]

    async def _retry_delays(self, finished: list[FinishedAttempt]) -> dict[AttemptRef, int]:
        """Return the microseconds until each failed attempt would be retried, if it has retries left."""
        failed = {item.ref: item.outcome.error for item in finished if _is_delayed(item.outcome)}
        if not failed:
            return {}
        facts = await self._leases.get_retry_states(failed)
        delays = {}
        for ref, error in failed.items():
            if fact := facts.get((ref.namespace, ref.job_id)):
                delay = fact.policy.delay_after(fact.failures + 1, self._clock.random())
                if error is not None and error.retry_after is not None and error.retry_after >= 0:
                    delay = min(error.retry_after, MAX_DELAY_SECONDS)
                delays[ref] = int(delay * 1e6)
        return delays

    async def cancel_job(self, namespace: str, job_id: str) -> CancelReply:
        """Cancel a job, or the job of the running sandbox with this id. Idempotent.

        A job that is not running is cancelled immediately. A running job is stopped by its worker, which reacts within
        a second. Raises ``JobNotFound``, or ``InvalidTransition`` if the job has completed or failed.
        """
        changed = await self.cancel_many(namespace, [check_id(job_id)])
        if changed:
            return CancelReply(id=job_id, state=changed[0].state)
        job = await self._jobs.find_by_id(namespace, job_id)
        if job is None:
            run = await self._sandboxes.find_job(namespace, job_id)
            if run is None or not (changed := await self.cancel_many(run.namespace, [run.id])):
                raise JobNotFound(job_id)
            return CancelReply(id=job_id, state=changed[0].state)
        if job.state is not JobState.CANCELLED:
            raise InvalidTransition(job_id, job.state, "cancelled", hint="the job has already finished")
        return CancelReply(id=job_id, state=job.state)

    async def cancel_batch(self, namespace: str, batch: str) -> BatchCancelReply:
        """Cancel all unfinished jobs of a batch and return their count. Raises ``BatchNotFound``."""
        if await self._batches.find(namespace, batch) is None:
            raise BatchNotFound(batch)
        cancelled, after = 0, ""
        while ids := await self._batches.list_ids(namespace, batch, UNFINISHED, after=after, limit=MAX_BATCH_JOBS):
            for part in await self._jobs.divide(namespace, ids):
                cancelled += len(await self.cancel_many(namespace, part))
            after = ids[-1]
        return BatchCancelReply(id=batch, cancelled=cancelled)

    async def cancel_many(self, namespace: str, ids: Sequence[str]) -> list[ChangedJob]:
        """Cancel the unfinished jobs among ``ids`` and return them. Their dependents and descendants follow."""
        changed = await self._jobs.cancel(namespace, ids, self._clock.now())
        if any(job.has_dependents or job.batch for job in changed):
            await self._resolver.resolve()
        return changed

    async def retry_job(self, namespace: str, job_id: str, *, keep_time: bool = False) -> JobView:
        """Requeue a failed or cancelled job and reset its counters, or make a delayed job due now.

        The job is blocked if it depends on another reopened job, and goes to the end of its sequence. Dependents that
        were already resolved are unaffected. With ``keep_time``, no job starts before its time.

        Raises ``JobNotFound``, ``UnsafeRun`` if another job holds its unique key or it would wait for itself, or
        ``InvalidTransition`` if the job's state or the outcome of a dependency prevents it from running.
        """
        before = await self._jobs.find_by_id(namespace, check_id(job_id))
        if before is None:
            raise JobNotFound(job_id)
        now = self._clock.now()
        _, turn = await self._schedules.chain_runs(namespace, [job_id])
        run_now = None if keep_time else job_id
        write = partial(self._jobs.retry_levels, namespace, now=now, run_now=run_now, preceding=turn)
        reopened = await self._retries.reopen(namespace, [[job_id]], write) > 0
        if reopened:
            await self._resolver.resolve()  # A reopened job or descendant may be the first of its sequence.
        requeued = reopened or (not keep_time and await self._jobs.run_now(namespace, job_id, now))
        job = await self._jobs.find_by_id(namespace, job_id)
        if job is None:
            raise JobNotFound(job_id)
        if not requeued:
            raise InvalidTransition(job_id, job.state, "retried", hint=await self._retry_hint(job))
        if job.metadata.attempt > before.metadata.attempt:
            # A worker claimed the job between the commit and the read, and a transaction cannot return rows.
            return requeued_view(before, now, reopened=reopened)
        return job_view(job)

    async def _retry_hint(self, job: Job) -> str:
        if job.state.is_leased and job.metadata.cancel_requested_at is not None:
            return f"the job is still being cancelled; run `blixard wait {job.id}`, and then retry it"
        if job.state in REOPENABLE:
            for parent in await self._dependencies.list_parents(job.namespace, job.id, MAX_AFTER):
                if parent.state.is_terminal and parent.on is not On.ENDED and parent.on.value != parent.state.value:
                    outcome = "was cancelled" if parent.state is JobState.CANCELLED else parent.state
                    return (
                        f"the job runs only if {parent_type(parent.id)} {parent.id} {parent.on}, but that dependency "
                        f"{outcome}; to rerun both: blixard retry --pipeline {job.id}"
                    )
        return "only failed and cancelled jobs can be retried, and only delayed ones started early"
