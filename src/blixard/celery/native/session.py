"""A worker session for a fixed set of queues. It runs on the client's thread, so a busy pool does not block it."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import TypeVar

import msgspec
from celery.utils.log import worker_logger
from kombu.transport.virtual import Channel
from kombu.utils import json

from blixard.celery import revocations
from blixard.celery.history import START_STEP, read_history
from blixard.celery.messages import Envelope, follow_move, make_job_id
from blixard.celery.native.delivery import (
    CANCELLED,
    INTERRUPTED,
    Delivery,
    Phase,
    get_time,
    make_completed,
    make_failed,
)
from blixard.celery.native.registry import Worker
from blixard.client.async_client import AsyncClient
from blixard.core.services.clock import SystemClock
from blixard.domain.lease import AttemptRef, ClaimedJob, FinishedAttempt, StartedAttempt, SyncReply, SyncRequest
from blixard.domain.outcome import Outcome
from blixard.domain.rules.limits import DEFAULT_OUTPUT_BYTES, MAX_CLAIM
from blixard.domain.step import FindStep, StepAnswer, StepDone
from blixard.errors import BlixardError, Forbidden, JobNotFound, LeaseLost, SessionExpired, Unauthenticated
from blixard.execution.backends.contract import OutputStream
from blixard.execution.backends.masking import mask_outcome
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.execution.worker.gateways.lease import SessionLease
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS, SyncLink
from blixard.execution.worker.log_shipper import LogShipper
from blixard.protocol.workers import JobCallRequest, RegisterReply

REPORT_SECONDS = 0.05
"""How long reports wait for others, unless the worker needs more tasks."""
MAX_REPORTS = 50
"""The outcomes in one sync. Their texts are bounded, so the request stays below the limits of proxies."""
MAX_ORPHANS = 10_000
STOP_MARGIN_SHARE = 0.1
"""The share of the lease duration that is left when tasks are stopped."""
MAX_STOP_MARGIN_SECONDS = 2.0
DEFAULT_LEASE_SECONDS = 90.0
"""Covers an outage of a minute, wherever it starts between two renewals."""
CHECK_SECONDS = 0.1
R = TypeVar("R")
_clock = SystemClock()


async def persist(call: Callable[[], Awaitable[R]], is_wanted: Callable[[], bool] = lambda: True) -> R:
    """Repeat a call through an outage. Raises its last error once it is no longer wanted."""
    backoff = Backoff(_clock)
    while True:
        try:
            return await call()
        except RETRYABLE_ERRORS:
            if not is_wanted():
                raise
        await backoff.pause()


def choose_lease(option: int | None, registered: RegisterReply) -> float:
    """Return the lease to request: the URL's option, or else the server's ``leases.duration`` if that is set."""
    return option or (registered.lease_seconds if registered.is_lease_explicit else DEFAULT_LEASE_SECONDS)


class Session:
    """Claims as many jobs as the prefetch count allows. Other threads may use only ``call_soon``."""

    def __init__(
        self,
        worker: Worker,
        channel: Channel,
        client: AsyncClient,
        gateway: HttpGateway,
        registered: RegisterReply,
        is_retired: Callable[[], bool],
    ) -> None:
        self.call_soon: Callable[..., object] = asyncio.get_running_loop().call_soon_threadsafe
        self._worker = worker
        self.channel = channel
        self._client = client
        self._gateway = gateway
        self._id = registered.session
        self._store = gateway.latest_store
        self._is_retired = is_retired
        self._held: dict[AttemptRef, Delivery] = {}
        self._wanted_lease = choose_lease(worker.broker.lease, registered)
        self._stop_margin = min(STOP_MARGIN_SHARE * registered.lease_seconds, MAX_STOP_MARGIN_SECONDS)
        self._lease = SessionLease(
            self._id, registered.lease_seconds, gateway, _clock, lambda: bool(self._held), self._wanted_lease
        )
        self._logs = LogShipper(gateway, self._id, _clock, self)
        self._tasks = asyncio.TaskGroup()
        self._spawned: set[asyncio.Task[None]] = set()
        self._link = SyncLink(gateway, _clock, self._lease, self, self._tasks)
        self._started: list[Delivery] = []
        self._finished: deque[Delivery] = deque()
        self._reporting: list[Delivery] | None = None
        self._is_polling = False
        self._wanted = 0
        self._listed_at = float("-inf")
        self._timer: asyncio.TimerHandle | None = None
        self._over = asyncio.Event()

    async def run(self) -> None:
        """Run until the session is retired and has reported all jobs, or until it is lost."""
        try:
            async with self._tasks:
                for helper in (self._logs.run(), self._lease.keep(self.on_expired), self._watch_lease()):
                    self._spawn(helper)
                self._sync()
                await self._over.wait()
                self._link.close()
                for task in self._spawned:
                    task.cancel()
        finally:
            self._over.set()
            for delivery in self.list_unreported():
                self._abandon(delivery)

    def list_unreported(self) -> list[Delivery]:
        """Return the jobs for which the server has not confirmed an outcome."""
        return [*self._held.values(), *(self._reporting or ())]

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = self._tasks.create_task(work, name=self._id)
        self._spawned.add(task)
        task.add_done_callback(self._spawned.discard)

    # Syncs

    def wake(self) -> None:
        """Sync now if the worker is running out of tasks, and otherwise soon."""
        if self._over.is_set():
            return
        if self._count_claimable() >= max(self._get_prefetch_count() // 2, 1) or self._is_retired():
            self._sync()
        else:
            self._sync_later()

    def _sync_later(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REPORT_SECONDS, self._sync)

    def _get_prefetch_count(self) -> int:
        return min(int(self.channel.qos.prefetch_count) or MAX_CLAIM, MAX_CLAIM)

    def _count_claimable(self) -> int:
        if self._is_retired() or self._worker.is_stopping:
            return 0
        prefetched = sum(each.is_prefetched for each in self._held.values())
        return max(self._get_prefetch_count() - prefetched - self._wanted, 0)

    def _sync(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._over.is_set() or self._reporting is not None:
            return
        if self._is_retired() and not self._held:
            self._over.set()
        elif self._finished or self._started or (self._is_polling and self._count_claimable()):
            self._reporting = [self._finished.popleft() for _ in range(min(len(self._finished), MAX_REPORTS))]
            self._post(self._reporting, wait=0.0)
        elif not self._is_polling:
            self._is_polling = True
            self._post([], wait=self._lease.poll_seconds)

    def _post(self, ended: list[Delivery], *, wait: float) -> None:
        finished = [
            FinishedAttempt(ref=each.ref, outcome=mask_outcome(self._worker.masker, self._mask_result(each)))
            for each in ended
            if self._held.pop(each.ref, None)
        ]
        started = [
            StartedAttempt(each.ref, each.started_at)
            for each in self._started
            if each.started_at and each.ref in self._held
        ]
        self._started.clear()
        now = _clock.monotonic()
        third = self._lease.seconds / 3
        lists_held = now - self._listed_at >= third / 2
        if lists_held:
            self._listed_at = now
        want = self._count_claimable()
        self._wanted += want
        request = SyncRequest(
            session=self._id,
            number=self._link.next_number,
            seen=self._link.acknowledged_number,
            finished=finished,
            started=started,
            holding=list(self._held) if lists_held else None,
            want=want,
            free_cpus=1.0,
            free_memory_mb=1024,
            wait=min(wait, third - (now - self._listed_at)),
            heeds_recalls=bool(self._held),
            stopping=self._worker.is_stopping,
            wants_extension=True,
            wanted_lease=self._wanted_lease,
            has_offline_grace=True,
        )
        self._link.post(request)

    def _mask_result(self, delivery: Delivery) -> Outcome:
        """Mask the text of a result. The real value is in Celery's backend, so a secret need not fail the job."""
        outcome = delivery.outcome
        assert outcome is not None
        if outcome.result is None or not self._worker.masker.contains_secret(bytes(outcome.result)):
            return outcome
        return msgspec.structs.replace(outcome, result=msgspec.Raw(b'"***"'))

    def on_reply(self, request: SyncRequest, reply: SyncReply) -> None:
        if request.wait:
            self._is_polling = False
        else:
            self._reporting = None
        self._wanted -= request.want
        for job in reply.claimed:
            self._accept(job, reply.specs[job.spec].queue, is_strict=reply.strict is None)
        for delivery in self._find_held(reply.strict or []):
            delivery.is_strict = True
        for delivery in self._find_held(reply.lost):
            self._abandon(delivery)
        for delivery in self._find_held(reply.cancelled):
            delivery.stop(CANCELLED)
        for delivery in self._find_held(reply.recalled):
            delivery.recall()
        if reply.drain:
            self._worker.shut_down(0)
        if reply.cancelled or reply.recalled or reply.drain:  # The server repeats these at once.
            self._sync_later()
        else:
            self.wake()

    def on_expired(self, error: SessionExpired) -> None:
        if not self._over.is_set():
            worker_logger.warning("The worker has lost its leases, and registers again: %s", error)
        self._over.set()

    def on_refused(self, error: BlixardError) -> None:
        if isinstance(error, Forbidden | Unauthenticated):
            for delivery in self._held.values():
                delivery.stop_reason = "the server has refused the worker's token"
        self._worker.on_refused(error)
        self._over.set()

    def _find_held(self, refs: list[AttemptRef]) -> list[Delivery]:
        return [self._held[ref] for ref in refs if ref in self._held]

    # Deliveries

    def _accept(self, job: ClaimedJob, queue: str, *, is_strict: bool) -> None:
        delivery = Delivery(self, job.ref, queue, is_strict=is_strict)
        self._held[job.ref] = delivery
        if queue == revocations.QUEUE:  # Every worker reads it from the server, whether or not it has run.
            delivery.finish(make_completed(None))
        else:
            self._spawn(self._receive(delivery, job))

    async def _receive(self, delivery: Delivery, job: ClaimedJob) -> None:
        try:
            blob = job.arguments_blob
            data = await persist(lambda: self._client.get_blob(blob)) if blob else job.arguments
            envelope = json.loads(msgspec.json.decode(data)[0][0])
            if job.ref.attempt > 1:
                await self._load_history(delivery, envelope)
            follow_move(envelope, delivery.queue)
            envelope["properties"]["delivery_tag"] = delivery.tag
            envelope["properties"]["delivery_info"]["redelivered"] = delivery.history.is_redelivered
        except LeaseLost, SessionExpired:
            self._abandon(delivery)
        except Exception as error:  # noqa: BLE001 -- anyone with the scope ``submit`` can store any arguments
            worker_logger.error("Cannot run job %s: %r", job.ref.job_id, error)
            delivery.finish(make_failed(error))
        else:
            if delivery.outcome is None and not self._adopt(delivery):
                self._worker.deliver(self.channel, delivery, envelope)

    async def _load_history(self, delivery: Delivery, envelope: Envelope) -> None:
        delivery.history = read_history(await persist(lambda: self._client.job(delivery.ref.job_id)))
        answer = await self._call(delivery, 1, "step", FindStep(delivery.history.conclusions, START_STEP))
        delivery.was_started = msgspec.json.decode(answer, type=StepAnswer).is_over
        if delivery.was_started:
            headers = envelope["headers"]
            retry_id = make_job_id(headers["id"], (headers.get("retries") or 0) + 1)
            with contextlib.suppress(JobNotFound):
                await persist(lambda: self._client.job(retry_id))
                delivery.was_retried = True

    async def _call(self, delivery: Delivery, number: int, kind: str, payload: msgspec.Struct) -> bytes:
        encoded = msgspec.Raw(msgspec.json.encode(payload))
        request = JobCallRequest(ref=delivery.ref, number=number, kind=kind, payload=encoded)
        reply = await persist(lambda: self._gateway.call(self._id, request), lambda: self._is_wanted(delivery))
        return bytes(reply.payload)

    def _is_wanted(self, delivery: Delivery) -> bool:
        return delivery.outcome is None and not self._over.is_set() and not self._worker.is_stopping

    @property
    def is_leased(self) -> bool:
        return not self._over.is_set() and self._lease.seconds_left > self._stop_margin

    async def admit(self, delivery: Delivery) -> bool:
        """Wait until a task may start, and store its start if it may run only once. Otherwise release it."""
        try:
            if self._is_wanted(delivery) and not delivery.acks_late:
                delivery.phase = Phase.STORING
                if delivery.outcome is not None:  # Celery's thread has just released it as unstarted.
                    return False
                self.wake()
                value = msgspec.Raw(b"%d" % delivery.ref.attempt)
                step = StepDone(delivery.history.conclusions, START_STEP, get_time(), value)
                await self._call(delivery, 2, "step_done", step)
        except BlixardError as error:
            worker_logger.warning("Cannot store the start of job %s: %s", delivery.ref.job_id, error)
            delivery.release()
        while self._is_wanted(delivery):
            if self.is_leased or not delivery.needs_lease:
                delivery.phase = Phase.STORING  # A recall would now let it run twice.
                return True
            await asyncio.sleep(CHECK_SECONDS)
        delivery.release()
        return False

    def write_log(self, delivery: Delivery, data: bytes) -> None:
        if delivery.ref in self._held:
            if room := max(DEFAULT_OUTPUT_BYTES - delivery.output_bytes, 0):
                masked = self._worker.masker.mask_complete(data)
                self._logs.write(delivery.ref, get_time(), OutputStream.STDERR, masked[:room])
            delivery.output_bytes += len(data)

    def report_start(self, delivery: Delivery) -> None:
        self._started.append(delivery)
        self.wake()

    def report_end(self, delivery: Delivery) -> None:
        self._worker.forget(delivery)
        if self._over.is_set() or delivery.ref not in self._held:
            return
        if delivery.output_bytes:
            self._spawn(self._report_after_log(delivery))
        else:
            self._finished.append(delivery)
        self.wake()

    async def _report_after_log(self, delivery: Delivery) -> None:
        await self._logs.finish(delivery.ref, dropped=max(delivery.output_bytes - DEFAULT_OUTPUT_BYTES, 0))
        self._finished.append(delivery)
        self.wake()

    # Lost leases

    async def _watch_lease(self) -> None:
        """Stop the tasks that another worker may repeat, or whose place under a limit it may take."""
        while True:
            await asyncio.sleep(self._stop_margin / 4)
            if not self.is_leased:
                for delivery in list(self._held.values()):
                    if delivery.needs_lease and delivery.phase in {Phase.DISPATCHED, Phase.RUNNING}:
                        delivery.stop(INTERRUPTED)

    def _abandon(self, delivery: Delivery) -> None:
        """Give up a job. Its task continues if no other worker can repeat it."""
        self._held.pop(delivery.ref, None)
        self._logs.discard(delivery.ref)
        if delivery.phase is Phase.WAITING:
            delivery.release()
            return
        orphans = self._worker.orphans
        orphans[delivery.ref.job_id] = delivery
        if len(orphans) > MAX_ORPHANS:
            del orphans[next(iter(orphans))]
        if delivery.phase is Phase.STORING:
            delivery.release()
        elif delivery.needs_lease and self._store in {None, self._gateway.latest_store}:
            delivery.stop(INTERRUPTED)
        elif delivery.needs_lease:  # Another store has answered, which cannot end a lease that it did not grant.
            seconds = self._lease.seconds_left - self._stop_margin
            asyncio.get_running_loop().call_later(seconds, self._stop_orphan, delivery)

    def _stop_orphan(self, delivery: Delivery) -> None:
        if delivery.session is self:  # Otherwise, it has a new lease.
            delivery.stop(INTERRUPTED)

    def _adopt(self, delivery: Delivery) -> bool:
        """Give a new lease to the task of an abandoned job, if this worker has it."""
        orphan = self._worker.orphans.pop(delivery.ref.job_id, None)
        if orphan is None or orphan.history.conclusions != delivery.history.conclusions:
            return False
        orphan.session = self
        orphan.ref = delivery.ref
        orphan.output_bytes = 0
        self._held[orphan.ref] = orphan
        if orphan.outcome is None:
            self.report_start(orphan)
        else:
            self.report_end(orphan)
        return True
