"""Claims jobs that run inside the test process, and reports their outcomes."""

from __future__ import annotations

import datetime as dt
import itertools
import time
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.views import to_datetime
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.job_io.job_call import ProgressReport
from blixard.domain.job_io.workflow_call import ChildSubmission, Suspension, WorkflowCall
from blixard.domain.lease import AttemptProgress, AttemptRef, ClaimedJob, FinishedAttempt, SyncReply, SyncRequest
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, JobRequirements, WorkerType
from blixard.domain.rules.limits import MAX_CLAIM, MAX_CPUS, MAX_INLINE_RESULT_BYTES, MAX_LIST_JOBS, MAX_MEMORY_MB
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.step import NEVER, SUSPENDED, Pause, StepAnswer, StepKind
from blixard.domain.worker import APP_LABEL, Registration, WorkerOffer
from blixard.execution.worker.artifacts import ArtifactShipper
from blixard.execution.worker.bound_results import bind_results
from blixard.execution.worker.gateways.local_gateway import LocalGateway
from blixard.execution.worker.outcomes import apply_retry_policy, binding_failure_outcome
from blixard.protocol.jobs import JobFilter
from blixard.protocol.workers import JobCallRequest
from blixard.testing.clock import FakeClock

R = TypeVar("R")
ALL_CAPABILITIES = dict.fromkeys(WorkerType, tuple(Isolation))
EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


class InlineCall(msgspec.Struct, frozen=True, kw_only=True):
    """A claimed attempt with everything needed to run it. ``inputs`` maps paths to file contents."""

    session: str
    ref: AttemptRef
    spec: JobSpec
    arguments: bytes
    inputs: dict[str, bytes]
    secrets: dict[str, str]
    scheduled_for: str = ""
    headers: dict[str, str] | None = None


class InlineResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a call."""

    call: InlineCall
    exit_code: int
    result: bytes | None
    error: AttemptError | None
    progress: ProgressReport | None = None


class InlineWaiters:
    """Counts callers that wait for jobs. ``on_arrival`` is called for each."""

    def __init__(self) -> None:
        self.count = 0
        self.on_arrival: Callable[[], None] = lambda: None

    async def supervise(self, waiting: Coroutine[None, None, R], ids: Sequence[str]) -> R:
        del ids
        self.count += 1
        try:
            self.on_arrival()
            return await waiting
        finally:
            self.count -= 1


class InlineWorker:
    """Claims jobs one at a time. It opens a session for each set of labels, so that it can accept every job."""

    def __init__(self, plane: ControlPlane, clock: FakeClock) -> None:
        self._plane = plane
        self._clock = clock
        self._sessions: dict[tuple[tuple[str, str], ...], str | None] = {}
        self._numbers: dict[str, int] = {}
        self._gateway = LocalGateway(plane, DEFAULT_NAMESPACE)
        self._calls = itertools.count(1)
        self._listening: dict[str, set[int]] = {}
        """The positions of each job's open waits. The clock is not advanced for them, since the test may signal."""
        self._racing: set[str] = set()
        """Workflows waiting for children or a timer. Meanwhile, the time that jobs really take advances the clock."""
        self._claimed_at = 0.0
        self.waiters = InlineWaiters()

    async def next_call(self, call_result: InlineResult | None) -> InlineCall | None:
        """Report the previous call's outcome and return the next call, or None if nothing is due.

        The clock skips ahead to the next retry or the end of a sleep. It skips to the start of a delayed job only while
        a caller is waiting.
        """
        if call_result is not None:
            if self._racing - {call_result.call.ref.job_id}:
                self._clock.advance(time.monotonic() - self._claimed_at)
            await self._report(call_result)
        await self._plane.maintenance.run_once()
        return await self._claim() or (await self._claim() if await self._advance_clock() else None)

    async def handle_call(self, call: InlineCall, kind: str, payload: bytes) -> bytes:
        """Handle a call from a running job and return the reply."""
        request = JobCallRequest(ref=call.ref, number=next(self._calls), kind=kind, payload=msgspec.Raw(payload))
        reply = bytes((await self._gateway.call(call.session, request)).payload)
        if kind == StepKind.WAIT and not msgspec.json.decode(reply, type=StepAnswer).is_over:
            self._listening.setdefault(call.ref.job_id, set()).add(msgspec.json.decode(payload, type=Pause).position)
        if kind == WorkflowCall.SUSPEND:
            until = msgspec.json.decode(payload, type=Suspension)
            self._listening.get(call.ref.job_id, set()).intersection_update(until.steps)
            if until.ids and until.wake_at:
                self._racing.add(call.ref.job_id)
        if kind == WorkflowCall.SUBMIT:
            for children in msgspec.json.decode(payload, type=ChildSubmission).calls:
                self.expect(children.spec.requirements)
        return reply

    async def store_artifacts(self, call: InlineCall, output: Path) -> AttemptError | None:
        """Store a job's output files, and return an error if any could not be stored."""
        shipper = ArtifactShipper(self._gateway, call.session, output, self._clock)
        return await shipper.ship(call.ref, str(output))

    async def _claim(self) -> InlineCall | None:
        for session in await self._ensure_sessions():
            reply = await self._sync(session, want=1)
            while reply.claimed and (job := reply.claimed[0]).problem:
                failed = FinishedAttempt(ref=job.ref, outcome=binding_failure_outcome(job.problem))
                await self._sync(session, [failed], want=0)
                reply = await self._sync(session, want=1)
            for claimed in reply.claimed:
                self._listening.pop(claimed.ref.job_id, None)
                self._racing.discard(claimed.ref.job_id)
                self._claimed_at = time.monotonic()
                return await self._complete(session, claimed, reply)
        return None

    async def _complete(self, session: str, claimed: ClaimedJob, reply: SyncReply) -> InlineCall:
        blobs, spec = self._plane.blobs, reply.specs[claimed.spec]
        return InlineCall(
            session=session,
            ref=claimed.ref,
            spec=spec,
            scheduled_for=claimed.scheduled_for,
            headers=claimed.headers,
            arguments=await self._load_arguments(claimed),
            inputs={item.path: await blobs.get(item.digest) for item in claimed.inputs},
            secrets={name: reply.secrets.values[name] for name in spec.secrets if name in reply.secrets.values},
        )

    async def _load_arguments(self, claimed: ClaimedJob) -> bytes:
        blobs, digest = self._plane.blobs, claimed.arguments_blob
        arguments = bytes(claimed.arguments) if digest is None else await blobs.get(digest)
        if not claimed.results:
            return arguments
        read = {item.blob: await blobs.get(item.blob) for item in claimed.results if item.blob is not None}
        return bind_results(arguments, claimed.results, read.__getitem__)

    async def _sync(
        self,
        session: str,
        finished: Sequence[FinishedAttempt] = (),
        progress: Sequence[AttemptProgress] = (),
        *,
        want: int,
    ) -> SyncReply:
        self._numbers[session] = self._numbers.get(session, 0) + 1
        request = SyncRequest(
            session=session,
            number=self._numbers[session],
            finished=list(finished),
            progress=list(progress),
            want=want,
            free_cpus=MAX_CPUS,
            free_memory_mb=MAX_MEMORY_MB,
        )
        return await self._gateway.sync(request)

    async def _report(self, call_result: InlineResult) -> None:
        ref, report = call_result.call.ref, call_result.progress
        progress = [] if report is None else [AttemptProgress(ref, report.done, report.total, report.note)]
        outcome = apply_retry_policy(await self._build_outcome(call_result), call_result.call.spec.retry)
        await self._sync(call_result.call.session, [FinishedAttempt(ref=ref, outcome=outcome)], progress, want=0)

    async def _build_outcome(self, call_result: InlineResult) -> Outcome:
        now, result = self._clock.now(), call_result.result
        if call_result.error is not None and call_result.error.type == SUSPENDED:
            return Outcome(kind=OutcomeKind.SUSPENDED, started_at=now, finished_at=now)
        digest = None
        if result is not None and len(result) > MAX_INLINE_RESULT_BYTES:
            digest = await self._plane.blobs.put(result)
        succeeded = call_result.exit_code == 0 and call_result.error is None
        outcome = Outcome(
            kind=OutcomeKind.COMPLETED if succeeded else OutcomeKind.FAILED,
            started_at=now,
            finished_at=now,
            exit_code=call_result.exit_code,
            error=call_result.error,
            result_blob=digest,
        )
        if result is not None and digest is None:
            outcome = msgspec.structs.replace(outcome, result=msgspec.Raw(result))
        return outcome

    def expect(self, needs: JobRequirements) -> None:
        """Accept jobs that require these labels and this app."""
        labels = needs.labels | ({APP_LABEL: needs.app} if needs.app else {})
        key = tuple(sorted(labels.items()))
        self._sessions.setdefault(key, None)

    async def _ensure_sessions(self) -> list[str]:
        for labels, session in list(self._sessions.items()):
            if session is None:
                self._sessions[labels] = await self._register(dict(labels))
        return [session for session in self._sessions.values() if session is not None]

    async def _register(self, labels: dict[str, str]) -> str:
        offer = WorkerOffer(
            capabilities=ALL_CAPABILITIES,
            labels=labels | WORKER_FEATURE_LABELS,
            cpus=MAX_CPUS,
            memory_mb=MAX_MEMORY_MB,
            slots=MAX_CLAIM,
        )
        reply = await self._gateway.register(Registration(name="inline", offer=offer))
        return reply.session

    async def _advance_clock(self) -> bool:
        """Advance the clock to the next due job, or return False if there is none."""
        page = await self._plane.queries.jobs(
            DEFAULT_NAMESPACE, JobFilter(states=(JobState.PENDING,)), limit=MAX_LIST_JOBS
        )
        self._racing &= {job.id for job in page.jobs}
        due = {
            job.id: job.run_at
            for job in page.jobs
            # A workflow that waits only for its children is never due.
            if not self._listening.get(job.id)
            and (job.attempt or self.waiters.count)
            and job.run_at < to_datetime(NEVER)
        }
        # A child may be waiting for the test, so its workflow's timer expires only if the test waits too.
        if not (due if self.waiters.count else due.keys() - self._racing):
            return False
        remaining = (min(due.values()) - EPOCH) // dt.timedelta(microseconds=1) - self._clock.now()
        self._clock.advance(max(0, remaining + 1) / 1e6)
        await self._plane.maintenance.run_once()
        return True
