"""Bulk retry and cancellation by filter. Each step lists one page of jobs and updates it in one statement."""

from __future__ import annotations

from collections import Counter

import msgspec

from blixard.core.services.jobs.job_queries import JobQueryService
from blixard.core.services.views import job_view
from blixard.core.storage.repositories.all import Repositories
from blixard.domain.clock import Clock
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.domain.state_machine import REOPENABLE, UNFINISHED, JobState
from blixard.errors import InvalidRequest
from blixard.protocol.bulk import BulkAction, BulkReply, BulkRequest
from blixard.protocol.jobs import JobFilter

MAX_SAMPLES = 10
ALLOWED_STATES = {
    BulkAction.RETRY: REOPENABLE,
    BulkAction.CANCEL: UNFINISHED,
}
"""The states that each action applies to."""
DEFAULT_STATES = {BulkAction.RETRY: (JobState.FAILED,), BulkAction.CANCEL: UNFINISHED}
"""The states that each action selects by default."""


class BulkService:
    def __init__(self, stored: Repositories, queries: JobQueryService, clock: Clock) -> None:
        self._jobs = stored.jobs
        self._workflows = stored.workflows
        self._schedules = stored.schedules
        self._queries = queries
        self._clock = clock

    async def step(self, namespace: str, request: BulkRequest) -> BulkReply:
        """Apply the action to the next page of up to 1,000 jobs and commit.

        A bulk operation can be interrupted and repeated at any point. Raises ``InvalidRequest`` if the action does not
        apply to a requested state, or if the filter is empty and ``request.everything`` is not set.
        """
        where = _validated_filter(request)
        ids, cursor = await self._queries.list_id_page(namespace, where, limit=MAX_BATCH_JOBS, cursor=request.cursor)
        if request.action is BulkAction.RETRY and ids and not (where.parent or where.batch):
            # Only its workflow knows whether a child's failure was handled.
            children = await self._workflows.find_in_workflows(namespace, ids)
            ids = [job_id for job_id in ids if job_id not in children]
        selected = await self._jobs.filter_states(namespace, ids, request.error_type) if ids else {}
        samples = await self._jobs.find_many(namespace, list(selected)[:MAX_SAMPLES]) if selected else []
        views = [job_view(job) for job in samples]
        changed = 0 if request.dry_run or not selected else await self._apply(namespace, request.action, list(selected))
        return BulkReply(matched=dict(Counter(selected.values())), changed=changed, samples=views, cursor=cursor)

    async def _apply(self, namespace: str, action: BulkAction, ids: list[str]) -> int:
        if action is BulkAction.RETRY:
            later, edges = await self._schedules.chain_runs(namespace, ids)
            levels = [[job_id for job_id in ids if job_id not in later], *([job_id] for job_id in later)]
            return await self._jobs.retry_levels(namespace, levels, self._clock.now(), preceding=edges)
        return len(await self._jobs.cancel(namespace, ids, self._clock.now()))


def _validated_filter(request: BulkRequest) -> JobFilter:
    where, action = request.where, request.action
    if unknown := set(request.needs) - set(JobFilter.__struct_fields__):
        raise InvalidRequest(
            f"this server does not support the filter {min(unknown)!r}", field="needs", hint="upgrade the server"
        )
    if where == JobFilter() and request.error_type is None and not request.everything:
        raise InvalidRequest(
            f"the request does not specify which jobs to {action}",
            field="where",
            hint="add a filter, or set everything: true",
        )
    if invalid := [state for state in where.states if state not in ALLOWED_STATES[action]]:
        allowed = ", ".join(ALLOWED_STATES[action])
        raise InvalidRequest(
            f"cannot {action} jobs that are {invalid[0]}",
            field="where.states",
            hint=f"choose from {allowed}",
        )
    return where if where.states else msgspec.structs.replace(where, states=DEFAULT_STATES[action])
