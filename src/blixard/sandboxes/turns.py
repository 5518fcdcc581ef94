"""Admission control for persistent sandboxes that are subject to limits, fair scheduling or a queue.

While such a sandbox runs, it holds a turn: the lease of a placeholder job. Placeholder jobs execute nothing, and only
the sandbox host claims them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from pathlib import Path
from typing import Protocol

from blixard.core.services.clock import SystemClock
from blixard.domain.identifiers.ids import TURN_TAG, new_id, new_job_id
from blixard.domain.job import NewJob
from blixard.domain.lease import AttemptRef, FinishedAttempt, StartedAttempt, SyncReply, SyncRequest
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, JobRequirements, WorkerType
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MAX_CPUS, MAX_MEMORY_MB, MAX_SANDBOXES
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.spec import JobSpec
from blixard.domain.worker import Registration, WorkerOffer
from blixard.errors import BlixardError, JobNotFound, Unavailable
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import SyncLink
from blixard.locks import FileLock, boot_id
from blixard.protocol.jobs import SubmitRequest
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.request import to_job_spec

LABEL = {"blixard-sandboxes": "yes"}
"""Label that only the sandbox host has."""
WAIT_SECONDS = 30.0
"""How long to wait for a turn before failing with an error that explains the delay."""
logger = logging.getLogger(__name__)


class TurnJobs(Protocol):
    async def submit_turn(self, record: SandboxRecord, job_id: str, submitter: str) -> None: ...
    async def explain_turn(self, record: SandboxRecord, job_id: str) -> str: ...
    async def cancel_turn(self, record: SandboxRecord, job_id: str) -> None: ...


def build_turn(record: SandboxRecord, job_id: str) -> SubmitRequest:
    requested = to_job_spec(record.asked)
    spec = JobSpec(
        name=f"sandbox {record.asked.name or record.id}",
        payload=requested.payload,
        queue=requested.queue,
        requirements=JobRequirements(labels=LABEL, isolation=record.asked.isolation),
        retry=RetryPolicy(max_lost=0),
        expires=2 * WAIT_SECONDS,
        tags=(TURN_TAG, record.id),
        limits=requested.limits,
        share=requested.share,
    )
    return SubmitRequest(spec=spec, jobs=[NewJob(id=job_id)])


class SandboxLease:
    """A sandbox's turn. ``ref`` is the placeholder job's lease, once claimed. ``lost`` explains a revocation."""

    def __init__(self, turns: SandboxLeaseManager, record: SandboxRecord) -> None:
        self.record = record
        self.job_id = new_job_id()
        self.ref: AttemptRef | None = None
        self.granted = asyncio.Event()
        self.lost: str | None = None
        self._turns = turns

    def end(self) -> None:
        """Release the turn, so that the next job or sandbox can run. Idempotent."""
        self._turns.finish(self)


class SandboxLeaseManager:
    """Manages the turns of one namespace, in a worker session that exists only while there are turns."""

    def __init__(self, jobs: TurnJobs, gateway: WorkerGateway, data_dir: Path) -> None:
        self._jobs = jobs
        self._gateway = gateway
        self._data_dir = data_dir
        self._clock = SystemClock()
        self._submitter = new_id("submitter")
        self._turns: dict[str, SandboxLease] = {}
        """Keyed by placeholder job id."""
        self._started: list[StartedAttempt] = []
        self._finished: list[FinishedAttempt] = []
        self._changed = asyncio.Event()
        self._has_expired = False
        self._task: asyncio.Task[None] | None = None

    async def acquire(self, record: SandboxRecord) -> SandboxLease:
        """Wait for a turn. On timeout, raise ``Unavailable`` with the reason for the delay."""
        turn = SandboxLease(self, record)
        self._turns[turn.job_id] = turn
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="renew sandbox leases")
        try:
            await self._jobs.submit_turn(record, turn.job_id, self._submitter)
            async with asyncio.timeout(WAIT_SECONDS):
                await turn.granted.wait()
        except TimeoutError:
            reason = await self.explain(record.id)
            await self._cancel(turn)
            raise Unavailable(f"the sandbox is waiting to start: {reason}", hint="try again later") from None
        except BaseException:
            await self._cancel(turn)
            raise
        return turn

    async def explain(self, sandbox_id: str) -> str | None:
        """Describe what the sandbox is waiting for, or return None if it is not waiting."""
        for turn in [turn for turn in self._turns.values() if turn.record.id == sandbox_id and turn.ref is None]:
            with contextlib.suppress(JobNotFound):  # the job is still being submitted
                return await self._jobs.explain_turn(turn.record, turn.job_id)
        return None

    async def _cancel(self, turn: SandboxLease) -> None:
        turn.end()
        if turn.ref is None:
            with contextlib.suppress(BlixardError):  # the job was never stored, or already finished
                await self._jobs.cancel_turn(turn.record, turn.job_id)

    def finish(self, turn: SandboxLease) -> None:
        """Report the turn's job as finished. Idempotent."""
        if self._turns.pop(turn.job_id, None) is not None and turn.ref is not None:
            kind = OutcomeKind.COMPLETED if turn.lost is None else OutcomeKind.CANCELLED
            self._finished.append(FinishedAttempt(ref=turn.ref, outcome=Outcome(kind=kind)))
        self._changed.set()

    async def close(self) -> None:
        """Release all turns and wait until that has been stored."""
        for turn in list(self._turns.values()):
            turn.end()
        if self._task is not None:
            await self._task

    # -- worker session ----------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        lock = FileLock.create(self._data_dir / "submitters" / f"{self._submitter}.lock")
        try:
            while self._turns:
                await self._maintain_session(new_id("session"))
        except BlixardError as error:
            logger.warning("cannot schedule sandboxes: %s", error)
        finally:
            lock.release(remove=True)

    async def _maintain_session(self, session: str) -> None:
        """Renew leases and report finished turns until none remain or the session expires."""
        lock = FileLock.create(self._data_dir / "sessions" / f"{session}.lock")
        try:
            lease = (await self._gateway.register(self._build_registration(session))).lease_seconds
            self._has_expired = False
            async with asyncio.TaskGroup() as tasks:
                link = SyncLink(self._gateway, self._clock, self, tasks)
                while not self._has_expired:
                    self._changed.clear()
                    if not self._turns and not self._finished and link.acknowledged_number + 1 == link.next_number:
                        break
                    # A new sync interrupts the pending long poll, so reports are sent immediately.
                    link.post(self._build_sync_request(session, link, lease / 3 if self._turns else 0.0))
                    await self._changed.wait()
                link.close()
            await self._gateway.close_session(session)
        finally:
            lock.release(remove=True)

    def _build_registration(self, session: str) -> Registration:
        offer = WorkerOffer(
            capabilities={WorkerType.PROCESS: (Isolation.STANDARD,), WorkerType.MICROVM: (Isolation.MAXIMUM,)},
            labels=LABEL | WORKER_FEATURE_LABELS,
            cpus=MAX_CPUS,
            memory_mb=MAX_MEMORY_MB,
            slots=MAX_SANDBOXES,
            submitter=self._submitter,
        )
        return Registration(name="sandboxes", offer=offer, host=boot_id(), session=session)

    def _build_sync_request(self, session: str, link: SyncLink, wait: float) -> SyncRequest:
        started, self._started = self._started, []
        finished, self._finished = self._finished, []
        return SyncRequest(
            session=session,
            number=link.next_number,
            seen=link.acknowledged_number,
            started=started,
            finished=finished,
            want=sum(turn.ref is None for turn in self._turns.values()),
            free_cpus=MAX_CPUS,
            free_memory_mb=MAX_MEMORY_MB,
            wait=wait,
        )

    def on_reply(self, request: SyncRequest, reply: SyncReply) -> None:
        del request
        for claimed in reply.claimed:
            turn = self._turns.get(claimed.ref.job_id)
            if turn is None:  # cancelled in the meantime
                outcome = Outcome(kind=OutcomeKind.RELEASED)
                self._finished.append(FinishedAttempt(ref=claimed.ref, outcome=outcome))
                continue
            turn.ref = claimed.ref
            self._started.append(StartedAttempt(claimed.ref, self._clock.now()))
            turn.granted.set()
        for ref in (*reply.cancelled, *reply.lost):
            if (held := self._turns.get(ref.job_id)) is not None:
                held.lost = "the sandbox's placeholder job was cancelled"
        self._changed.set()

    def on_expired(self, error: BlixardError) -> None:
        """Mark all turns as lost."""
        for turn in [turn for turn in self._turns.values() if turn.ref is not None]:
            turn.lost = f"the sandbox's lease was lost: {error.message}"
            del self._turns[turn.job_id]
        self._finished.clear()
        self._has_expired = True
        self._changed.set()

    on_refused = on_expired
