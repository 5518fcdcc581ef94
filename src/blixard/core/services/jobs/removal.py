"""Delete finished jobs on request, before their retention period expires."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.jobs.pacing import Pacer
from blixard.core.services.maintenance.pruner import delete_logs
from blixard.core.storage.slices import split
from blixard.domain.identifiers.ids import check_id
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.errors import LimitExceeded
from blixard.protocol.system import RemoveJobsReply, RemoveJobsRequest


class RemovalPlan(msgspec.Struct, frozen=True):
    """The jobs to delete, with each before its parent, and those that must stay."""

    removable: list[str]
    kept: list[str]
    parents: dict[str, str]
    """The parents that are being deleted too, by their children."""


class RemovalService:
    def __init__(self, core: Core) -> None:
        self._jobs = core.repositories.jobs
        self._maintenance = core.repositories.maintenance
        self._tree = core.repositories.tree
        self._logs = core.logs
        self._disk = core.disk
        self._pacer = Pacer(core)

    async def remove(self, namespace: str, request: RemoveJobsRequest) -> RemoveJobsReply:
        """Delete jobs with their attempts, logs and results.

        Unfinished jobs are skipped, and so are jobs that others wait for or that their parent would submit again. Blobs
        are left to the next pruning pass. Raises ``LimitExceeded`` or ``InvalidRequest``.
        """
        if len(request.ids) > MAX_BATCH_JOBS:
            raise LimitExceeded(
                f"the request has {len(request.ids)} jobs; the limit is {MAX_BATCH_JOBS} (MAX_BATCH_JOBS)", field="ids"
            )
        ids = list(dict.fromkeys(map(check_id, request.ids)))
        if request.children:
            plan = await self.plan(namespace, ids, children=True)
            skipped = set() if request.dry_run else set(await self.apply(namespace, plan))
            return RemoveJobsReply(
                removed=[job_id for job_id in plan.removable if job_id not in skipped], kept=plan.kept + sorted(skipped)
            )
        if not request.dry_run:
            await self._disk.release_ballast()
        removed: list[str] = []
        # Deleted data is overwritten through the WAL, so a single commit might not fit on a full disk.
        for part in await self._jobs.divide(namespace, ids):
            rows = await self._maintenance.delete_named(namespace, part, parents=ids, dry_run=request.dry_run)
            if not request.dry_run:
                await delete_logs(self._logs, rows)
            removed += [job_id for _, job_id, _ in rows]
        return RemoveJobsReply(removed=removed)

    async def plan(
        self, namespace: str, ids: Sequence[str], *, later: Collection[str] = (), children: bool = False
    ) -> RemovalPlan:
        """Decide which of the jobs, and with ``children`` of their descendants, can be deleted.

        ``ids`` go from new to old. ``later`` are ancestors that a later step deletes. The descendants of a job that
        must stay are not examined.
        """
        plan = RemovalPlan([], [], {})
        doomed = set(later)
        planned: set[str] = set()
        examined: list[str] = []
        levels: list[list[str]] = []
        level = list(ids)
        while level:
            removable: list[str] = []
            descendants: list[str] = []
            for page in split(level, MAX_BATCH_JOBS):
                parents = await self._tree.find_parents(namespace, page)
                found = await self._find_removable(
                    namespace, page, [parent for parent, _ in parents.values() if parent in doomed]
                )
                doomed.update(found)
                plan.parents.update({child: parent for child, (parent, _) in parents.items() if parent in doomed})
                removable += found
                if children and found:
                    descendants += await self._tree.list_all_children(namespace, found)
            levels.append(removable)
            planned.update(removable)
            examined += level
            level = [job_id for job_id in descendants if job_id not in planned]
        plan.kept.extend(job_id for job_id in dict.fromkeys(examined) if job_id not in planned)
        plan.removable.extend(job_id for each in reversed(levels) for job_id in each)
        return plan

    async def _find_removable(self, namespace: str, ids: Sequence[str], parents: Sequence[str]) -> list[str]:
        """Return the jobs that can be deleted together. A job that must stay may in turn need some of the others."""
        while True:
            rows = await self._maintenance.delete_named(namespace, ids, parents=parents, dry_run=True)
            found = {job_id for _, job_id, _ in rows}
            if len(found) == len(ids):
                return list(ids)
            ids = [job_id for job_id in ids if job_id in found]

    async def apply(self, namespace: str, plan: RemovalPlan) -> list[str]:
        """Delete the planned jobs in small commits, which check each job again. Return those that were not deleted.

        Children go first, so that a repetition after an interruption still finds the rest through their parents.
        """
        await self._disk.release_ballast()
        skipped: list[str] = []
        async for ids in self._pacer.pace(namespace, plan.removable):
            parents = [plan.parents[job_id] for job_id in ids if job_id in plan.parents]
            removed = await self._maintenance.delete_named(namespace, ids, parents=parents)
            await delete_logs(self._logs, removed)
            skipped += sorted(set(ids).difference(job_id for _, job_id, _ in removed))
        return skipped
