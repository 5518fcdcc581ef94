"""The part of remote control that uses the server's records. Celery's own workers answer the rest."""

from __future__ import annotations

from typing import Any  # Commands are arbitrary JSON.

from celery.utils.log import worker_logger

from blixard.celery.broker import Broker
from blixard.celery.control import INSPECTIONS, REVOCATIONS, Control, is_due
from blixard.celery.messages import make_job_id
from blixard.client.async_client import AsyncClient
from blixard.domain.state_machine import JobState
from blixard.errors import BlixardError
from blixard.protocol.jobs import JobView
from blixard.protocol.workers import WorkerView

NATIVE_LABEL = "celery-worker"
"""Marks a worker that receives commands."""
STORED_INSPECTION = "scheduled"
"""No worker holds a task before its time, so the records answer this command for all of them."""


class RecordedControl(Control):
    """Stores revocations, and answers for the workers that cannot receive commands."""

    def answer(self, command: dict[str, Any]) -> list[dict[str, object]]:
        method = command["method"]
        is_needed = method in REVOCATIONS or (
            method in INSPECTIONS and any(self._answers_for(worker, method) for worker in self._workers)
        )
        return self.run(command) if is_needed else []

    def _answers_for(self, worker: WorkerView, method: str) -> bool:
        return method == STORED_INSPECTION or NATIVE_LABEL not in worker.offer.labels

    def _check_signal(self, terminate: bool, signal: str | int | None) -> None:
        if terminate and any(NATIVE_LABEL not in worker.offer.labels for worker in self._workers):
            super()._check_signal(terminate, signal)

    def _may_be_running(self, job: JobView) -> bool:
        # Such a worker reports a start only afterwards, and marks its own waiting tasks when it gets the command.
        return self._is_held_natively(job) or super()._may_be_running(job)

    def _terminate(self, job: JobView) -> None:
        if not self._is_held_natively(job):
            super()._terminate(job)

    def _is_held_natively(self, job: JobView) -> bool:
        return any(worker.name == job.worker and NATIVE_LABEL in worker.offer.labels for worker in self._workers)


async def cancel_delayed(broker: Broker, task_id: str, client: AsyncClient) -> None:
    """Cancel the retry or replacement of a task that was revoked while it ran, since it may outlast the revocation."""
    try:
        for job in await client.task_jobs(make_job_id(task_id)):
            is_delayed = job.state is JobState.PENDING and not is_due(job)
            if is_delayed and broker.app in job.tags:
                await client.cancel(job.id)
    except BlixardError as error:
        worker_logger.warning("Cannot cancel the delayed jobs of the revoked task %s: %s", task_id, error)
