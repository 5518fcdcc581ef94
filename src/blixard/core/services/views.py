"""Converts domain values to the structs of ``protocol``."""

from __future__ import annotations

import datetime as dt

import msgspec

from blixard.domain.job import EndedAttempt, Job, Progress
from blixard.domain.rules.batch import BatchKey
from blixard.domain.rules.limits import MAX_LIST_JOBS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.text.spec_text import describe_call, find_declared_call
from blixard.domain.worker import WorkerSession
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import (
    AttemptView,
    BatchView,
    EventView,
    JobDetail,
    JobView,
    ParentView,
    ProgressView,
    StepView,
)
from blixard.protocol.tokens import TokenView
from blixard.protocol.workers import WorkerView
lazy from blixard.core.storage.repositories.dependencies import ParentJob
lazy from blixard.core.storage.repositories.jobs import StoredEvent
lazy from blixard.core.storage.repositories.steps import StoredStep
lazy from blixard.core.storage.repositories.teams.tokens import StoredToken

MASK = "********"
MAX_CALL_BYTES = 4096
"""Arguments longer than this are left out of the one-line call summary in listings."""


def check_page_limit(limit: int) -> None:
    """Raise ``InvalidRequest`` for an invalid page size."""
    if not 1 <= limit <= MAX_LIST_JOBS:
        raise InvalidRequest(f"limit must be between 1 and {MAX_LIST_JOBS}, got {limit}", field="limit")


def to_datetime(microseconds: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(microseconds / 1e6, tz=dt.UTC)


def to_optional_datetime(microseconds: int | None) -> dt.datetime | None:
    return None if microseconds is None else to_datetime(microseconds)


def progress_view(progress: Progress | None) -> ProgressView | None:
    if progress is None:
        return None
    return ProgressView(done=progress.done, total=progress.total, note=progress.note, at=to_datetime(progress.at))


def _get_duration(job: Job) -> float | None:
    """Return a job's run time. A workflow's counts from its submission, because its last attempt is only a replay."""
    metadata = job.metadata
    if job.spec.workflow and metadata.attempt and metadata.finished_at is not None:
        return (metadata.finished_at - metadata.created_at) / 1e6
    return metadata.duration


def job_view(job: Job) -> JobView:
    metadata, spec = job.metadata, job.spec
    is_short = job.arguments_blob is None and len(bytes(job.arguments)) <= MAX_CALL_BYTES
    arguments, sources = bytes(job.arguments) if is_short else None, job.result_sources
    return JobView(
        id=job.id,
        namespace=job.namespace,
        name=spec.name,
        state=job.state,
        queue=spec.queue,
        runtime=spec.runtime,
        isolation=spec.requirements.isolation,
        priority=job.priority,
        tags=spec.tags,
        attempt=metadata.attempt,
        failures=metadata.failures,
        lost=metadata.lost,
        created_at=to_datetime(metadata.created_at),
        updated_at=to_datetime(metadata.updated_at),
        run_at=to_datetime(metadata.run_at),
        started_at=to_optional_datetime(metadata.started_at),
        finished_at=to_optional_datetime(metadata.finished_at),
        duration=_get_duration(job),
        worker=job.assignment.worker if job.assignment else None,
        batch=job.batch,
        batch_index=job.batch_index,
        exit_code=job.exit_code,
        outcome=job.outcome,
        error=job.error,
        cancel_requested=metadata.cancel_requested_at is not None,
        progress=progress_view(job.progress),
        call=find_declared_call(spec, job.headers) or describe_call(spec.payload, arguments),
        call_with_results=describe_call(spec.payload, arguments, sources) if sources else None,
        actor=job.actor,
        sequence=job.sequence,
    )


def requeued_view(job: Job, now: int, *, reopened: bool) -> JobView:
    """Return the view of ``job`` after a retry at ``now``, which either reopened it or only made it due."""
    due = to_datetime(now)
    view = msgspec.structs.replace(job_view(job), state=JobState.PENDING, run_at=due, updated_at=due)
    if not reopened:
        return view
    cleared = dict.fromkeys(("started_at", "finished_at", "duration", "worker", "exit_code", "outcome", "error"))
    return msgspec.structs.replace(view, failures=0, lost=0, cancel_requested=False, **cleared)


def mask_environment(spec: JobSpec) -> JobSpec:
    """Return the spec with the values of its environment hidden, since they may be secrets."""
    return msgspec.structs.replace(spec, environment=dict.fromkeys(spec.environment, MASK))


def job_detail(job: Job, attempts: list[EndedAttempt], parents: list[ParentJob], steps: list[StoredStep]) -> JobDetail:
    views = [attempt_view(attempt) for attempt in attempts]
    if job.state.is_leased and job.assignment is not None:
        views.append(_running_attempt(job))
    return JobDetail(
        **msgspec.structs.asdict(job_view(job)),
        spec=mask_environment(job.spec),
        arguments=job.arguments,
        arguments_blob=job.arguments_blob,
        result=job.result,
        result_blob=job.result_blob,
        not_kept=job.not_kept,
        attempts=views,
        headers=job.headers,
        steps=[step_view(step) for step in steps],
        after=[ParentView(job=p.id, on=p.on, state=p.state, settled=p.settled) for p in parents],
    )


def step_view(step: StoredStep) -> StepView:
    return StepView(
        position=step.position,
        kind=step.kind,
        name=step.name,
        attempt=step.attempt,
        started_at=to_datetime(step.started_at),
        ended_at=to_optional_datetime(step.ended_at),
        wake_at=to_optional_datetime(step.wake_at),
        blob=step.blob,
        names=step.names,
    )


def _running_attempt(job: Job) -> AttemptView:
    assert job.assignment is not None  # leased jobs have one (CHECK constraint)
    return AttemptView(
        attempt=job.metadata.attempt,
        worker=job.assignment.worker,
        session=job.assignment.session,
        claimed_at=to_datetime(job.assignment.claimed_at),
        started_at=to_optional_datetime(job.metadata.started_at),
        finished_at=None,
        outcome=None,
    )


def attempt_view(attempt: EndedAttempt) -> AttemptView:
    return AttemptView(
        attempt=attempt.attempt,
        worker=attempt.worker,
        session=attempt.session,
        claimed_at=to_datetime(attempt.claimed_at),
        started_at=to_optional_datetime(attempt.started_at),
        finished_at=to_datetime(attempt.finished_at),
        outcome=attempt.outcome,
        exit_code=attempt.exit_code,
        error=attempt.error,
    )


def event_view(event: StoredEvent) -> EventView:
    return EventView(
        seq=event.seq,
        job_id=event.job_id,
        type=event.type,
        attempt=event.attempt,
        at=to_datetime(event.at),
        batch=event.batch,
        worker=event.worker,
    )


def batch_view(
    batch: BatchKey, counts: dict[JobState, int], submitted: int, *, created: bool = False, replaces: str | None = None
) -> BatchView:
    return BatchView(
        id=batch.id,
        name=batch.name,
        identity=batch.identity,
        generation=batch.generation,
        total=batch.total,
        submitted=submitted,
        counts=counts,
        created_at=to_datetime(batch.created_at),
        done=batch.is_done(counts),
        created=created,
        replaces=replaces,
    )


def worker_view(session: WorkerSession) -> WorkerView:
    return WorkerView(
        session=session.id,
        name=session.name,
        state=session.state,
        offer=session.offer,
        host=session.host,
        pid=session.pid,
        interpreter=session.interpreter,
        registered_at=to_datetime(session.registered_at),
        seen_at=to_datetime(session.seen_at),
        leased=session.leased,
        cordoned=session.cordoned_at is not None,
        problem=session.problem,
    )


def token_view(token: StoredToken) -> TokenView:
    return TokenView(
        id=token.id,
        name=token.name,
        namespace=token.namespace,
        scopes=token.scopes,
        created_at=to_datetime(token.created_at),
        expires_at=to_optional_datetime(token.expires_at),
        revoked_at=to_optional_datetime(token.revoked_at),
        last_used_at=to_optional_datetime(token.last_used_at),
        e2b=token.e2b,
    )
