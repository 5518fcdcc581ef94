"""Explains slow and stuck transfers and a silent object store, for ``why`` and the alerts."""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.core.storage.files.blobs import RemoteBlobStore
from blixard.domain.job import Job
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.state_machine import JobState
from blixard.errors import StoreUnavailable
from blixard.protocol.jobs import Reason
from blixard.protocol.troubles import DOWNLOAD_STUCK, OBJECT_STORE_REFUSES, OBJECT_STORE_SILENT, UPLOAD_STUCK, Trouble

REPORT_VALID_SECONDS = 60
"""Workers renew their reports of uploads more often than this."""
DOWNLOAD_ALERT_SECONDS = 120
"""The alert outlasts the attempt, because the worker's fault remains after the job has moved."""
MAX_STUCK_SHOWN = 3
DOWNLOAD_REMEDY = (
    "check that worker's free disk space, and the network and any proxy between it and the server; "
    "the job is requeued, and prefers another worker"
)
_STUCK_REMEDY = (
    "the worker keeps retrying; check the server's disk, its object store, and any proxy in front of the server"
)


class TransferStatus:
    def __init__(self, core: Core) -> None:
        self._steps = core.repositories.steps
        self._blobs = core.blobs
        self._clock = core.clock

    async def find_alerts(self, namespace: str) -> list[Trouble]:
        found = []
        if error := await self._find_outage():
            found.append(Trouble(code=OBJECT_STORE_SILENT, text=error.message, unblock=error.hint or ""))
        elif isinstance(self._blobs, RemoteBlobStore) and (error := await self._blobs.find_refusal()):
            found.append(Trouble(code=OBJECT_STORE_REFUSES, text=error.message, unblock=error.hint or ""))
        since = self._clock.now() - REPORT_VALID_SECONDS * 1_000_000
        for job_id, text in (await self._steps.list_stuck_uploads(namespace, since, MAX_STUCK_SHOWN)).items():
            found.append(Trouble(code=UPLOAD_STUCK, text=f"Job {job_id} cannot finish: {text}", unblock=_STUCK_REMEDY))
        return found + await self._find_stuck_downloads(namespace)

    async def _find_stuck_downloads(self, namespace: str) -> list[Trouble]:
        since = self._clock.now() - DOWNLOAD_ALERT_SECONDS * 1_000_000
        reports = await self._steps.list_recent_warnings(namespace, WarningTopic.STUCK_DOWNLOAD, since, MAX_STUCK_SHOWN)
        return [
            Trouble(code=DOWNLOAD_STUCK, text=f"Job {job_id} was requeued: {text}", unblock=DOWNLOAD_REMEDY)
            for job_id, text in reports.items()
        ]

    async def explain(self, job: Job) -> list[Reason]:
        """Return the reasons why a leased job is waiting for a transfer. The first is about its upload, if any."""
        reports = await self._steps.find_transfer_reports(job.namespace, job.id)
        reasons = []
        if stuck := reports.get(WarningTopic.STUCK_UPLOAD):
            reasons.append(Reason(code=UPLOAD_STUCK, text=f"it has run, but {stuck}", unblock=_STUCK_REMEDY))
        elif slow := reports.get(WarningTopic.UPLOAD):
            unblock = "wait; the job finishes when they are stored"
            reasons.append(Reason(code="uploading", text=f"it has run, and {slow}", unblock=unblock))
        if (reasons or job.state is JobState.CLAIMED) and (error := await self._find_outage()):
            text = f"it cannot transfer its code or files, because {error.message}"
            reasons.append(Reason(code=OBJECT_STORE_SILENT, text=text, unblock=error.hint or ""))
        if job.state is JobState.CLAIMED and (download := reports.get(WarningTopic.DOWNLOAD)):
            unblock = "wait; the job starts when they arrive, and is requeued if the download stalls"
            reasons.append(Reason(code="downloading", text=download, unblock=unblock))
        return reasons

    async def _find_outage(self) -> StoreUnavailable | None:
        return await self._blobs.find_outage() if isinstance(self._blobs, RemoteBlobStore) else None
