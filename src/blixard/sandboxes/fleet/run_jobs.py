"""The job that a sandbox holds while it runs. It executes nothing: its lease is the permission to run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

import msgspec

from blixard.domain.identifiers.ids import RUN_LABEL, TURN_TAG
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements, WorkerType
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_CPUS, MAX_MEMORY_MB
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.spec import JobSpec, encode_spec
from blixard.domain.state_machine import JobState
from blixard.domain.worker import WorkerOffer
from blixard.errors import Unavailable
from blixard.sandboxes.fleet.rows import SandboxRow
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.request import to_job_spec
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.core.services.dispatch.waiting_syncs import QueuedRun
lazy from blixard.protocol.jobs import SubmitRequest

WAIT_SECONDS = 30.0
"""How long to wait for a lease before failing with an error that explains the delay."""
PAUSE_SECONDS = 0.02
"""Minimum time between claims, because a busy store changes constantly."""
_SPEC = JobSpec(
    name="sandbox",
    payload=FunctionPayload(function="blixard.sandboxes.agent.keeper:keep"),
    retry=RetryPolicy(max_lost=0),
    tags=(TURN_TAG,),
)
HIDDEN_SPEC = encode_spec(_SPEC)


def _build_spec(record: SandboxRecord, labels: dict[str, str]) -> JobSpec:
    requested = to_job_spec(record.asked)
    return msgspec.structs.replace(
        _SPEC,
        name=f"sandbox {record.asked.name or record.id}",
        queue=requested.queue,
        requirements=JobRequirements(labels=labels, isolation=record.asked.isolation),
        expires=2 * WAIT_SECONDS,
        tags=(TURN_TAG, record.id),
        limits=requested.limits,
        share=requested.share,
    )


async def lease_queued_job(plane: ControlPlane, row: SandboxRow, get_held: Callable[[], Awaitable[SandboxRow]]) -> None:
    """Submit the row's job, and claim the waiting runs of its session in their order until this one has started."""
    assert row.job is not None
    assert row.session is not None
    namespace, table, labels = row.record.namespace, plane.sandbox_rows, {RUN_LABEL: row.session.strip("()")}
    offer = WorkerOffer(
        capabilities={WorkerType.PROCESS: (Isolation.STANDARD,), WorkerType.MICROVM: (Isolation.MAXIMUM,)},
        labels=labels | WORKER_FEATURE_LABELS,
        cpus=MAX_CPUS,
        memory_mb=MAX_MEMORY_MB,
    )
    await plane.submissions.submit(
        namespace, SubmitRequest(spec=_build_spec(row.record, labels), jobs=[NewJob(id=row.job)])
    )
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        generation = plane.changes.generation
        job = await table.find_job(namespace, row.id)
        held = await get_held()
        if job is not None and job.state is JobState.IN_PROGRESS:
            return
        if job is None or job.state.is_terminal:
            raise Unavailable("the sandbox's job was cancelled before it could start", hint="try again later")
        if (left := deadline - time.monotonic()) <= 0:
            why = await plane.queries.why(namespace, job.id)
            raise Unavailable(f"the sandbox is waiting to start: {why.summary}", hint="try again later")
        has_claimed, next_at = await plane.workers.claim_run(namespace, row.session, row.worker or "sandboxes", offer)
        if has_claimed or job.state is JobState.CLAIMED:
            await table.start_runs(row.holder, row.session, plane.clock.now())
            continue
        await asyncio.sleep(PAUSE_SECONDS)
        seconds = left if next_at is None else min(left, (next_at - plane.clock.now()) / 1e6)
        await plane.workers.queued_runs.wait(QueuedRun(row.id, held.version, next_at), generation, seconds)
