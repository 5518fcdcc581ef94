"""Decide which of the listed jobs a bulk operation changes, why it skips the others, and what it warns of."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.jobs.celery_tasks import REVOKE, CeleryTasks
from blixard.core.services.jobs.retries import Retries
from blixard.domain.event import EventType
from blixard.domain.state_machine import WAITING, JobState
from blixard.domain.unique import REPLACED_ERROR
from blixard.errors import UnsafeRun
from blixard.protocol.bulk import (
    CHORD_WARNING,
    MAX_WARNINGS,
    REFUSAL_REASONS,
    REVOKED_ERROR,
    STALE_RESULT_WARNING,
    WORKFLOW_WARNING,
    BulkAction,
    BulkRequest,
    SkipReason,
)

_STATES_AFTER: dict[str, tuple[JobState, ...]] = {
    EventType.CLAIMED: (JobState.CLAIMED,),
    EventType.STARTED: (JobState.IN_PROGRESS,),
    EventType.COMPLETED: (JobState.COMPLETED,),
    EventType.FAILED: (JobState.FAILED,),
    EventType.CANCELLED: (JobState.CANCELLED,),
}
"""The state to which an event leads. After any other change of state, a job waits."""


class Selection(msgspec.Struct, frozen=True):
    """The jobs to change with their states, and the other matching jobs with the reasons for skipping them."""

    jobs: dict[str, JobState]
    skipped: dict[str, SkipReason]
    refusals: dict[str, UnsafeRun] = {}
    """Why a retry of each job that is skipped for its unique key or a cycle would be refused."""


class BulkSelector:
    def __init__(self, core: Core) -> None:
        self._stored = core.repositories
        self._celery = CeleryTasks(core)
        self._retries = Retries(core)

    async def select(self, namespace: str, request: BulkRequest, ids: Sequence[str]) -> Selection:
        """Apply the request's error type and the action's exemptions to jobs that match its filter."""
        if request.ids is not None:
            allowed = set(request.ids)
            ids = [job_id for job_id in ids if job_id in allowed]
        if request.position is not None:
            ids = await self._drop_later(namespace, request, ids, request.position)
        if not ids:
            return Selection({}, {})
        error_type = request.error_type
        if request.action is BulkAction.RETRY and error_type == REVOKED_ERROR:  # A revoked job may have another error.
            named = await self._celery.find_revoked(namespace, ids)
            named.update(await self._stored.jobs.filter_states(namespace, ids, error_type))
            ids = [job_id for job_id in ids if job_id in named]
            error_type = None
        matching = await self._stored.jobs.filter_states(namespace, ids, error_type)
        exempt = await self._find_exempt(namespace, request, list(matching))
        skipped = {job_id: reason for reason, jobs in exempt.items() for job_id in sorted(jobs)}
        refusals = {}
        if request.action is BulkAction.RETRY:
            remaining = [job_id for job_id in matching if job_id not in skipped]
            refusals = await self._retries.find_refusals(namespace, remaining)
            skipped |= {job_id: REFUSAL_REASONS[refusal.field] for job_id, refusal in refusals.items()}
        jobs = {job_id: state for job_id, state in matching.items() if job_id not in skipped}
        return Selection(jobs, skipped, refusals)

    async def _drop_later(self, namespace: str, request: BulkRequest, ids: Sequence[str], position: int) -> list[str]:
        """Return the jobs that were already in one of the states that the request can change at an event position."""
        states = set(request.where.states) or {state for state in JobState if state.is_terminal}
        changed = await self._stored.bulk.find_changed_after(namespace, ids, position)
        later = {
            job_id
            for job_id, event in changed.items()
            if event is None or states.isdisjoint(_STATES_AFTER.get(event, WAITING))
        }
        return [job_id for job_id in ids if job_id not in later]

    async def _find_exempt(
        self, namespace: str, request: BulkRequest, ids: Sequence[str]
    ) -> dict[SkipReason, Collection[str]]:
        names_children = bool(request.where.parent or request.where.batch)
        exempt: dict[SkipReason, Collection[str]] = {}
        if request.action is BulkAction.RETRY:
            errors = await self._find_named_errors(namespace, request)
            if REPLACED_ERROR not in errors:
                states = await self._stored.jobs.filter_states(namespace, ids, REPLACED_ERROR)
                # A failed job has raised an exception of its own with that name.
                exempt[SkipReason.REPLACED] = [each for each, state in states.items() if state is JobState.CANCELLED]
            if REVOKED_ERROR not in errors:
                exempt[SkipReason.REVOKED] = await self._celery.find_revoked(namespace, ids)
            if not names_children:  # Only its workflow knows whether a child's failure was handled.
                exempt[SkipReason.WORKFLOW_CHILD] = await self._stored.workflows.find_in_workflows(namespace, ids)
        elif request.action is BulkAction.CANCEL and not names_children:
            exempt[SkipReason.CLEANUP] = await self._stored.workflows.find_cleanup(namespace, ids)
        elif request.action is BulkAction.MOVE:
            revocations = await self._stored.bulk.find_callers(namespace, ids, REVOKE)
            exempt[SkipReason.REVOCATION] = [job.id for job in revocations]
        return exempt

    async def _find_named_errors(self, namespace: str, request: BulkRequest) -> set[str | None]:
        errors = {request.error_type, request.where.error}
        if request.where.problem is not None:
            problem = await self._stored.job_problems.find(namespace, request.where.problem)
            errors.add(problem.error_type if problem else None)
        return errors

    async def list_retry_warnings(self, namespace: str, request: BulkRequest, selection: Selection) -> list[str]:
        """Describe what a retry of these jobs does not achieve."""
        ids = list(selection.jobs)
        warnings = [CHORD_WARNING] if await self._celery.has_chord(namespace, ids) else []
        if await self._celery.has_delayed(namespace, ids):
            warnings.append(STALE_RESULT_WARNING)
        if request.spread is not None:
            warnings += [
                f"{subject} {name!r} is paused, but the period starts now, so the jobs that are due when it resumes "
                "start together; resume it now, or set a rate: blixard queue set QUEUE --rate 5/s"
                for subject, name, _ in await self._stored.function_pauses.find_for_jobs(namespace, ids)
            ]
        children = [job_id for job_id, reason in selection.skipped.items() if reason is SkipReason.WORKFLOW_CHILD]
        warnings += [
            f"{WORKFLOW_WARNING}: blixard retry --name {shlex.quote(name)} --state {state}"
            for job_id, name, state in await self._stored.bulk.find_failed_workflows(namespace, children)
            if job_id not in selection.jobs
        ]
        warnings += [refusal.message for refusal in selection.refusals.values()]
        return list(dict.fromkeys(warnings))[:MAX_WARNINGS]
