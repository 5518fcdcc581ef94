"""Fetch an attempt's code, arguments, inputs and checkpoint, and give up its job if that makes no progress."""

from __future__ import annotations

import asyncio
import logging
import time
from pathlib import Path

from blixard.domain.clock import Clock
from blixard.domain.job_io.job_warning import MAX_WARNING_LENGTH, JobWarning, WarningTopic
from blixard.domain.job_io.log import INPUTS_EVICTED, MESSAGE_PREFIX
from blixard.domain.outcome import DOWNLOAD_FAILED, AttemptError, Outcome, OutcomeKind
from blixard.domain.rules.limits import MAX_CALL_BYTES
from blixard.domain.text.quantities import format_duration
from blixard.errors import BlixardError, StoreUnavailable, is_disk_full
from blixard.execution.backends.contract import OutputStream
from blixard.execution.worker.bound_results import measure_arguments
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.execution.worker.gateways.transfer_reports import TransferReports
from blixard.execution.worker.held import HeldAttempt
from blixard.execution.worker.local_files import FetchInterrupted, LocalFiles
from blixard.execution.worker.outcomes import oversized_arguments_outcome
from blixard.telemetry import LogThrottle

FIRST_REPORT_SECONDS = 3.0
REPORT_SECONDS = 10.0
STUCK_SECONDS = 30.0
"""A download is stuck once its tries have failed for this long without completing a file."""
LONGEST_SILENCE_SECONDS = 10.0
"""A failed try counts for at most this long. It received data for the rest, or a timeout would have ended it."""
DISK_FULL_DELAY = 5.0
"""Delay before requeueing a job whose blobs do not fit on disk, so that the worker does not churn through the queue."""
POSTPONE_SECONDS = 2.0
"""A requeued job waits this long for each of its unstarted claims, so that it does not block the jobs behind it."""
MAX_POSTPONE_SECONDS = 30.0
"""Less than the time for which the control plane keeps the job from this worker."""
MAX_REMEMBERED_INPUTS = 256
logger = logging.getLogger(__name__)


class AttemptDownloads:
    """The downloads of one attempt. Only tries that have failed are judged, so a slow one is never interrupted."""

    def __init__(
        self, gateway: WorkerGateway, session: str, worker: str, files: LocalFiles, held: HeldAttempt, clock: Clock
    ) -> None:
        self._gateway = gateway
        self._worker = worker
        self._files = files
        self._held = held
        self._log_throttle = LogThrottle()
        self._backoff = Backoff(clock)
        self._reports = TransferReports(gateway, session, held.ref)
        self._started_at = time.monotonic()
        self._failed_at = self._started_at
        self._most_fetched = 0
        self._stalled_seconds = 0.0

    async def fetch(self) -> Outcome | None:
        """Pin the attempt's blobs in ``held.blobs``, or return the outcome with which it ends instead."""
        async with self._reports.sending(self._describe, FIRST_REPORT_SECONDS, REPORT_SECONDS):
            try:
                return await self._retry()
            except OSError as error:
                if not is_disk_full(error):
                    raise
                await self._files.evict_unused()  # The files that did arrive must not keep the disk full.
                outcome = await self._give_up(f"they do not fit on its disk ({error.strerror})")
                await asyncio.sleep(DISK_FULL_DELAY)
                return outcome

    async def _retry(self) -> Outcome | None:
        held = self._held
        while True:
            try:
                size = await measure_arguments(held.claim, self._gateway.measure_blob) if held.claim.results else 0
                if size > MAX_CALL_BYTES:
                    return oversized_arguments_outcome(size)
                held.blobs = await self._pin()
            except FetchInterrupted as interruption:
                outcome = await self._on_failure(interruption.error, interruption.fetched)
            except RETRYABLE_ERRORS as error:
                outcome = await self._on_failure(error, 0)
            else:
                await self._files.leave_free_space(held.blobs)
                return None
            if outcome is not None:
                return outcome
            await self._backoff.pause()

    async def _pin(self) -> dict[str, Path]:
        try:
            return await self._files.pin(self._held.digests, self._held.resolved.bundle)
        except FileNotFoundError:  # The cache was deleted during the download.
            return await self._files.pin(self._held.digests, self._held.resolved.bundle)

    async def _on_failure(self, error: BlixardError, fetched: int) -> Outcome | None:
        """Record a try that failed with ``fetched`` complete files. Return the outcome if it is the last."""
        now = time.monotonic()
        silence = min(now - self._failed_at, LONGEST_SILENCE_SECONDS)
        self._failed_at = now
        if fetched > self._most_fetched:
            self._most_fetched = fetched
            self._stalled_seconds = 0.0
        # An outage of the store has its own alert, and no other worker would do better.
        if not isinstance(error, StoreUnavailable):
            self._stalled_seconds += silence
            if self._stalled_seconds >= STUCK_SECONDS:
                return await self._give_up(error.message)
        if self._log_throttle.admit(type(error)):
            logger.warning("failed to fetch the blobs of %s; retrying: %s", self._held.ref.job_id, error)
        return None

    async def _give_up(self, cause: str) -> Outcome:
        """Raise the alert, and return the outcome that requeues the job without using a retry."""
        ref = self._held.ref
        message = f"worker {self._worker} could not download the job's files: {cause}"
        logger.warning("%s requeued: %s", ref.job_id, message)
        report = f"in attempt {ref.attempt}, {message}"  # Only a new text renews a report.
        await self._reports.send(JobWarning(WarningTopic.STUCK_DOWNLOAD, report[:MAX_WARNING_LENGTH]))
        delay = min(POSTPONE_SECONDS * (self._held.claim.unstarted_claims + 1), MAX_POSTPONE_SECONDS)
        error = AttemptError(type=DOWNLOAD_FAILED, message=message, retry_after=delay)
        return Outcome(kind=OutcomeKind.RELEASED, error=error)

    def _describe(self) -> JobWarning:
        duration = format_duration(round(time.monotonic() - self._started_at))
        text = f"worker {self._worker} has been downloading its code or files for {duration}"
        return JobWarning(WarningTopic.DOWNLOAD, text)


class EvictionNotices:
    """Explains why a function with ``warm="keep"`` gets a new process after the cache has evicted its inputs."""

    def __init__(self, files: LocalFiles, clock: Clock) -> None:
        self._files = files
        self._clock = clock
        self._is_explained: dict[tuple[str, ...], bool] = {}
        """Has an entry for each recent combination of a function and the inputs that were fetched for it."""

    def record_fetched(self, held: HeldAttempt) -> None:
        if held.resolved.spec.warm == "keep" and held.claim.inputs:
            self._is_explained.setdefault(_make_key(held), False)
            if len(self._is_explained) > MAX_REMEMBERED_INPUTS:
                del self._is_explained[next(iter(self._is_explained))]

    def explain_refetch(self, held: HeldAttempt) -> None:
        """Write to the job's log and the worker's, once, if its inputs were fetched before and have been evicted."""
        key = _make_key(held)
        if self._is_explained.get(key, True) or all(item.key in self._files for item in held.claim.inputs):
            return
        self._is_explained[key] = True
        message = (
            f"{INPUTS_EVICTED}, so they are fetched again for a new process; increase worker.cache_size, "
            "or free up the worker's disk (reported only once)"
        )
        held.output(self._clock.now(), OutputStream.STDERR, f"{MESSAGE_PREFIX}this job's {message}\n".encode())
        logger.warning("%s: its %s", held.resolved.spec.name, message)


def _make_key(held: HeldAttempt) -> tuple[str, ...]:
    return (held.ref.namespace, held.resolved.spec.name, *(item.key for item in held.claim.inputs))
