"""Retry the uploads of a finished attempt, and report them to the control plane if they take long."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.job_io.job_warning import MAX_WARNING_LENGTH, JobWarning, WarningTopic
from blixard.domain.lease import AttemptRef
from blixard.domain.text.quantities import format_duration
from blixard.errors import BlixardError, StoreFull
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.execution.worker.gateways.transfer_reports import TransferReports
from blixard.telemetry import LogThrottle

FIRST_REPORT_SECONDS = 3.0
REPORT_SECONDS = 10.0
STUCK_SECONDS = 30.0
"""An upload is stuck once its tries have been failing for this long."""
LONGEST_FAILURE_SECONDS = 60.0
"""A try that lasts longer than this is making progress, because a timeout would have ended it."""
T = TypeVar("T")
FailureHandler = Callable[[BlixardError], None]
"""Called before each retry of an upload. It may raise the error to end the retries."""
logger = logging.getLogger(__name__)


class _Failures(msgspec.Struct):
    """The failed tries of one upload. The times are monotonic."""

    first_at: float
    last_at: float
    error: BlixardError


class AttemptUploads:
    """The uploads of one attempt."""

    def __init__(
        self, gateway: WorkerGateway, session: str, ref: AttemptRef, clock: Clock, on_failure: FailureHandler
    ) -> None:
        self._reports = TransferReports(gateway, session, ref)
        self._clock = clock
        self._on_failure = on_failure
        self.waits_for_space = True
        """Whether ``retry`` also outlasts a full store."""
        self._log_throttle = LogThrottle()
        self._failing: dict[object, _Failures] = {}

    async def retry(self, upload: Callable[[], Awaitable[T]]) -> T:
        """Repeat an upload while the store is unreachable or full."""
        backoff = Backoff(self._clock)
        try:
            while True:
                try:
                    return await upload()
                except RETRYABLE_ERRORS as error:
                    if isinstance(error, StoreFull) and not self.waits_for_space:
                        raise
                    self._on_failure(error)
                    now = time.monotonic()
                    earlier = self._failing.get(upload)
                    self._failing[upload] = _Failures(earlier.first_at if earlier else now, now, error)
                    if self._log_throttle.admit(type(error)):
                        logger.warning("failed to upload a result or an artifact; retrying: %s", error)
                await backoff.pause()
        finally:
            self._failing.pop(upload, None)

    async def warn(self, topic: WarningTopic, text: str) -> None:
        """Store a warning with the job, if the server accepts it."""
        await self._reports.send(JobWarning(topic, text[:MAX_WARNING_LENGTH]))

    def reporting(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Report regularly that the attempt is uploading, which ``why`` and the alerts read, until the block exits."""
        started_at = time.monotonic()
        return self._reports.sending(lambda: self._describe(started_at), FIRST_REPORT_SECONDS, REPORT_SECONDS)

    def _describe(self, started_at: float) -> JobWarning:
        now = time.monotonic()
        for failures in self._failing.values():
            if now - failures.first_at >= STUCK_SECONDS and now - failures.last_at < LONGEST_FAILURE_SECONDS:
                duration = format_duration(round(now - failures.first_at))
                text = f"uploading its result or files has been failing for {duration}: {failures.error.message}"
                return JobWarning(WarningTopic.STUCK_UPLOAD, text[:MAX_WARNING_LENGTH])
        duration = format_duration(round(now - started_at))
        return JobWarning(WarningTopic.UPLOAD, f"its worker has been uploading its result or files for {duration}")
