"""Tell the control plane that an attempt waits for a transfer, which ``why`` and the alerts read."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable

import msgspec

from blixard.domain.job_io.job_call import ONE_WAY
from blixard.domain.job_io.job_warning import WARN_CALL, JobWarning, WarningTopic
from blixard.domain.lease import AttemptRef
from blixard.errors import BlixardError
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.protocol.workers import JobCallRequest

logger = logging.getLogger(__name__)


class TransferReports:
    """The reports about one attempt's uploads or downloads."""

    def __init__(self, gateway: WorkerGateway, session: str, ref: AttemptRef) -> None:
        self._gateway = gateway
        self._session = session
        self._ref = ref
        self._reported: set[WarningTopic] = set()

    @contextlib.asynccontextmanager
    async def sending(self, describe: Callable[[], JobWarning], delay: float, interval: float) -> AsyncIterator[None]:
        """Send ``describe()`` after ``delay`` and then at each ``interval``. Withdraw it when the block succeeds."""
        reporting = self._send_regularly(describe, delay, interval)
        reporter = asyncio.create_task(reporting, name=f"report the transfers of {self._ref.job_id}")
        try:
            yield
        finally:
            reporter.cancel()
            await asyncio.gather(reporter, return_exceptions=True)
        await self._withdraw()

    async def send(self, warning: JobWarning) -> bool:
        """Return whether the report was stored. It is not retried."""
        payload = msgspec.Raw(msgspec.json.encode(warning))
        request = JobCallRequest(ref=self._ref, number=ONE_WAY, kind=WARN_CALL, payload=payload)
        try:
            await self._gateway.call(self._session, request)
        except BlixardError as error:
            logger.debug("the transfers of %s were not reported: %s", self._ref.job_id, error)
            return False
        return True

    async def _send_regularly(self, describe: Callable[[], JobWarning], delay: float, interval: float) -> None:
        await asyncio.sleep(delay)
        while True:
            warning = describe()
            await self._withdraw(keep=warning.topic)
            self._reported.add(warning.topic)
            await self.send(warning)
            await asyncio.sleep(interval)

    async def _withdraw(self, keep: WarningTopic | None = None) -> None:
        for topic in self._reported - {keep}:
            if await self.send(JobWarning(topic, "")):
                self._reported.discard(topic)
