"""Delete finished jobs on request, before their retention period expires."""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.core.services.maintenance.pruner import delete_logs
from blixard.domain.identifiers.ids import check_id
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.errors import LimitExceeded
from blixard.protocol.system import RemoveJobsReply, RemoveJobsRequest


class RemovalService:
    def __init__(self, core: Core) -> None:
        self._maintenance = core.repositories.maintenance
        self._logs = core.logs
        self._disk = core.disk

    async def remove(self, namespace: str, request: RemoveJobsRequest) -> RemoveJobsReply:
        """Delete jobs with their attempts, logs and results.

        Unfinished jobs and jobs that others still wait for are skipped. Blobs are left to the next pruning pass. Raises
        ``LimitExceeded`` or ``InvalidRequest``.
        """
        if len(request.ids) > MAX_BATCH_JOBS:
            raise LimitExceeded(
                f"the request has {len(request.ids)} jobs; the limit is {MAX_BATCH_JOBS} (MAX_BATCH_JOBS)", field="ids"
            )
        if not request.dry_run:
            await self._disk.release_ballast()
        removed = await self._maintenance.delete_named(
            namespace, [check_id(job_id) for job_id in request.ids], dry_run=request.dry_run
        )
        if not request.dry_run:
            await delete_logs(self._logs, removed)
        return RemoveJobsReply(removed=[job_id for _, job_id, _ in removed])
