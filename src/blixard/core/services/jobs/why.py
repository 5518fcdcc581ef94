"""Explain why a job is not running and what would unblock it, based on placement classes and live workers."""

from __future__ import annotations

import shlex
from collections.abc import Callable

from blixard.core.services.core import Core
from blixard.core.services.guards.clock_guard import END_DOUBT, describe_step, find_doubted_step
from blixard.core.services.guards.hold import PAUSED, RESUME
from blixard.core.services.jobs.why_blocked import MAX_PARENTS_SHOWN, explain_blocked
from blixard.core.services.jobs.why_order import (
    MAX_COUNTED_AHEAD,
    backlog_reason,
    explain_other_queue,
    explain_reservations,
)
from blixard.core.services.store_failures import StoreFailures
from blixard.core.services.transfer_status import DOWNLOAD_REMEDY, TransferStatus
from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.limits import QUEUE, ClassLimit
from blixard.core.storage.repositories.listings import Index, Selection
from blixard.core.storage.repositories.steps import StoredStep
from blixard.core.storage.repositories.teams.quotas import QuotaState
from blixard.domain.dependency import On
from blixard.domain.identifiers.ids import RUN_LABEL
from blixard.domain.image import BUILDING_IMAGE
from blixard.domain.job import Job
from blixard.domain.job_limits import PREFER_SECONDS
from blixard.domain.outcome import DOWNLOAD_FAILED, KEY_MISSING_ERROR, OutcomeKind, describe_cancellation
from blixard.domain.payload import Runtime
from blixard.domain.quota import Use, find_exceeded, format_amount, job_usage
from blixard.domain.requirements import ANY_VALUE, WITHOUT_SANDBOX
from blixard.domain.rules.limits import MIB
from blixard.domain.rules.placement import (
    EXCLUDING,
    FEATURES,
    IMAGE_LABEL,
    WANTS_OWN,
    WANTS_VM_NETWORK,
    PlacementClass,
    find_sandbox_obstacle,
    list_mismatches,
    missing_labels,
)
from blixard.domain.state_machine import LEASED, JobState
from blixard.domain.step import StepKind
from blixard.domain.text.quantities import format_duration, format_size, plural
from blixard.domain.worker import APP_LABEL, SessionState, WorkerSession
from blixard.protocol.jobs import Reason, WhyView
from blixard.protocol.troubles import CLOCK_JUMPED, DOWNLOAD_STUCK, FUNCTION_PAUSED, KEY_MISSING, STORE_PAUSED
from blixard.system.upgrade_guard import OUTDATED

MAX_WORKERS_SHOWN = 10
MAX_HOLDERS_SHOWN = 5
MAX_CHILDREN_SHOWN = 5
MAX_LEASED = 200
"""Maximum number of leased jobs inspected to report which jobs occupy the slots."""
MAX_CHAIN = 100
"""Maximum number of dependencies followed to find the original failure."""
RESTART_WORKER = "restart the worker, or the server that it belongs to, for example with `systemctl restart blixard`"
REPAIR_WORKER = (
    "free up or repair the disk that the worker's log names, and it resumes by itself; restart it if the directory was "
    "deleted"
)


class WhyService:
    def __init__(self, core: Core, is_worker_starting: Callable[[], bool]) -> None:
        self._core = core
        self._jobs = core.repositories.jobs
        self._listings = core.repositories.listings
        self._sessions = core.repositories.sessions
        self._dependencies = core.repositories.dependencies
        self._tree = core.repositories.tree
        self._steps = core.repositories.steps
        self._placement = core.placement
        self._limits = core.repositories.limits
        self._pauses = core.repositories.function_pauses
        self._hold = core.hold
        self._waiters = core.waiters
        self._transfers = TransferStatus(core)
        self._store_failures = StoreFailures(core)
        self._is_worker_starting = is_worker_starting
        self._quotas = core.repositories.quotas
        self._unsized_mb = core.config.unsized_mb
        self._clock = core.clock

    async def explain(self, job: Job, *, with_children: bool = True) -> WhyView:
        """Summarize a job's state and list every reason why it is waiting."""
        if job.state is JobState.BLOCKED:
            reasons = await explain_blocked(self._core.repositories, job)
            return WhyView(id=job.id, state=job.state, summary=_summarize(job), reasons=reasons)
        if job.state.is_leased:
            reasons = await self._transfers.explain(job)
            if job.state is JobState.IN_PROGRESS:
                reasons += self._store_failures.explain_output()
            if reasons:
                return WhyView(id=job.id, state=job.state, summary=reasons[0].text, reasons=reasons)
            reasons = await self._lease_reasons(job)
            return WhyView(id=job.id, state=job.state, summary=_summarize(job), reasons=reasons)
        if job.state is not JobState.PENDING:
            return WhyView(
                id=job.id, state=job.state, summary=_summarize(job), reasons=await self._find_root_cause(job)
            )
        if awaited := (await self._tree.count_awaited_children(job.namespace, [job])).get(job.id):
            unblock = f"the job resumes automatically and holds no slot; run `blixard job {job.id}` to list them"
            reasons = [Reason(code="waits_for_children", text=f"it {awaited.describe()}", unblock=unblock)]
            reasons += await self._quota_wait_reasons(job)
            reasons += await self._child_reasons(job) if with_children else []
        else:
            reasons = await self._collect_reasons(job)
        summary = reasons[0].text if reasons else "it is due and a worker is about to claim it"
        return WhyView(id=job.id, state=job.state, summary=summary, reasons=reasons)

    async def explain_missing_sandbox(self, job: Job) -> Reason | None:
        """Return the cause and fix if no worker can run the job, but one could if its host allowed sandboxes."""
        found = await self._jobs.get_placement_class(job.namespace, job.id)
        if found is None or (needs := await self._placement.find_class(found[0])) is None:
            return None
        workers = await self._sessions.list_live(job.namespace)
        return (
            _missing_sandbox_reason(needs, workers) if all(list_mismatches(needs, w.offer) for w in workers) else None
        )

    async def _child_reasons(self, workflow: Job) -> list[Reason]:
        """Pass on why a workflow's waiting descendants are not running, with the same codes."""
        ids = await self._tree.pending_descendants(workflow.namespace, workflow.id, MAX_CHILDREN_SHOWN)
        return [
            Reason(code=reason.code, text=f"job {child.id} ({child.spec.name}): {reason.text}", unblock=reason.unblock)
            for child in await self._jobs.find_many(workflow.namespace, ids)
            for reason in await self._waiting_reasons(child)
        ]

    async def _waiting_reasons(self, job: Job) -> list[Reason]:
        if job.state is JobState.BLOCKED:
            return await explain_blocked(self._core.repositories, job)
        return await self._collect_reasons(job)

    async def _lease_reasons(self, job: Job) -> list[Reason]:
        """Explain a leased job that is waiting for another job, or for a slot on a deadlocked worker."""
        if job.state is JobState.IN_PROGRESS:
            awaited = self._waiters.waiting_jobs(job.namespace).get(job.id)
            return [] if awaited is None else [_awaited_job_reason(awaited)]
        if _is_building(job):
            return [Reason(code="building_image", text=_summarize(job), unblock="wait; later jobs reuse the image")]
        workers = await self._sessions.list_live(job.namespace)
        return await self._find_deadlock(job, [w for w in workers if job.assignment and w.id == job.assignment.session])

    async def _find_deadlock(self, job: Job, workers: list[WorkerSession]) -> list[Reason]:
        """Report a possible deadlock if every slot of these workers is held by a job that waits for another job."""
        awaited = self._waiters.waiting_jobs(job.namespace)
        ids = {worker.id for worker in workers}
        holders = [
            other.id
            for other in (await self._jobs.find_many(job.namespace, list(awaited)) if awaited else [])
            if other.state is JobState.IN_PROGRESS and other.assignment and other.assignment.session in ids
        ]
        if not holders or len(holders) < sum(worker.offer.slots for worker in workers):
            return []
        return [_deadlock_reason({holder: awaited[holder] for holder in holders})]

    async def _find_root_cause(self, job: Job) -> list[Reason]:
        """Find the root cause of a failure: the job itself, or the first job in a chain of failed dependencies."""
        first = job
        for _ in range(MAX_CHAIN):
            if first.state is not JobState.CANCELLED:
                break
            parents = await self._dependencies.list_parents(first.namespace, first.id, MAX_PARENTS_SHOWN)
            failed_parents = [
                p for p in parents if p.on is On.COMPLETED and p.settled not in {None, JobState.COMPLETED}
            ]
            found = None if not failed_parents else await self._jobs.find_by_id(first.namespace, failed_parents[0].id)
            if found is None:
                break
            first = found
        if first.state is not JobState.FAILED:
            return []
        return [_failure_reason(first, is_subject=first is job)]

    async def _collect_reasons(self, job: Job) -> list[Reason]:
        now = self._clock.now()
        wait = (job.metadata.run_at - now) / 1e6
        reasons = [_delay_reason(job, wait)] if wait > 0 else []
        if job.error is not None and job.error.type == "ImageUnavailable":
            text, unblock = (
                f"its image cannot be built yet: {job.error.message}",
                "the build is retried for ten minutes",
            )
            reasons = [Reason(code="image_unavailable", text=text, unblock=job.error.hint or unblock)]
        if reasons and job.error is not None and job.error.type == KEY_MISSING_ERROR:
            reasons = [Reason(code=KEY_MISSING, text=job.error.message, unblock=job.error.hint or "")]
        if reasons and job.outcome is OutcomeKind.SUSPENDED:
            reasons = [_suspension_reason(job, step) for step in await self._steps.list_pending(job.namespace, job.id)]
            reasons = await self._quota_wait_reasons(job) + reasons
        if await self._hold.is_held():
            reasons.insert(0, Reason(code=STORE_PAUSED, text=f"the {PAUSED}", unblock=RESUME))
        found = await self._jobs.get_placement_class(job.namespace, job.id)
        placement_class = await self._placement.find_class(found[0]) if found else None
        if placement_class is None:
            return reasons
        if found and not found[1]:
            reasons += await self._clock_reasons()
        reasons += await self._pause_reasons(job.namespace, [job.id], now)
        for limit in await self._limits.list_for_class(placement_class.id, now):
            reasons += await self._limit_reasons(job, limit, now)
        if placement_class.has_quota:
            reasons += await self._quota_reasons(placement_class)
        return [*reasons, *await self._worker_reasons(job, placement_class, is_held=bool(reasons))]

    async def _clock_reasons(self) -> list[Reason]:
        step = await find_doubted_step(self._core)
        if step is None or self._core.cluster.clocks.error:  # One node's wrong clock holds no job back.
            return []
        text = f"the {describe_step(step)}, so the clock guard starts jobs by the previous time"
        return [Reason(code=CLOCK_JUMPED, text=text, unblock=END_DOUBT)]

    async def _quota_wait_reasons(self, job: Job) -> list[Reason]:
        quota = await self._steps.find_quota_wait(job.namespace, job.id) if job.spec.wait_for_quota else None
        if quota is None:
            return []
        unblock = f"it tries again automatically; an owner can raise the quota with `blixard quota set {job.namespace}`"
        return [Reason(code="waits_for_quota", text=f"it is waiting for {quota}", unblock=unblock)]

    async def _pause_reasons(self, namespace: str, ids: list[str], now: int) -> list[Reason]:
        return [
            (_paused_queue_reason if subject == QUEUE else paused_function_reason)(name, (now - paused_at) / 1e6)
            for subject, name, paused_at in await self._pauses.find_for_jobs(namespace, ids)
        ]

    async def _quota_reasons(self, placement_class: PlacementClass) -> list[Reason]:
        size = job_usage(placement_class.cpus, placement_class.memory_mb, self._unsized_mb)
        for state in await self._quotas.list_states(self._unsized_mb, placement_class.namespace):
            if short := find_exceeded(state.quota, state.used, size):
                holders = await self._quotas.list_running_jobs(
                    placement_class.namespace, self._unsized_mb, MAX_HOLDERS_SHOWN
                )
                return [_quota_reached_reason(state, name, size, holders) for name in short]
        return []

    async def _limit_reasons(self, job: Job, limit: ClassLimit, now: int) -> list[Reason]:
        reasons = []
        has_place, has_token = await self._limits.find_exemptions(job.namespace, job.id)
        used = limit.running + (0 if has_place else limit.held)
        if limit.concurrency is not None and used >= limit.concurrency:
            leased = await self._limits.list_key_holders(limit.key_id, MAX_HOLDERS_SHOWN)
            runs = [] if has_place else await self._limits.list_holding_runs(limit.key_id, MAX_HOLDERS_SHOWN)
            holders = [f"{other} on {worker}" for other, worker in leased]
            holders += [f"{run} (waiting for its children)" for run in runs]
            reasons.append(_limit_reached_reason(limit, used, holders, has_runs=bool(runs)))
            children = []
            for run in runs:
                children += await self._tree.pending_descendants(job.namespace, run, MAX_CHILDREN_SHOWN)
            for pause in await self._pause_reasons(job.namespace, children, now) if children else ():
                text = f"workflows that count toward {_label(limit)} are waiting, because {pause.text}"
                reasons.append(Reason(code=pause.code, text=text, unblock=pause.unblock))
        if limit.token_at is not None and not has_token:
            reasons.append(_rate_limit_reason(limit, (limit.token_at - now) / 1e6))
        return reasons

    async def _worker_reasons(self, job: Job, placement_class: PlacementClass, *, is_held: bool) -> list[Reason]:
        workers = await self._sessions.list_live(job.namespace)
        if (session := placement_class.labels.get(RUN_LABEL)) is not None:  # It has a worker, and needs no slot.
            return _unavailable_worker_reasons([w for w in workers if w.id == session])
        eligible = [w for w in workers if not list_mismatches(placement_class, w.offer)]
        if placement_class.app is not None and all(w.offer.app != placement_class.app for w in workers):
            return [_no_app_worker_reason(job)]
        # The workers of other apps are irrelevant, and must not make an embedded client give up.
        workers = [w for w in workers if w.offer.app == placement_class.app]
        if not workers and self._is_worker_starting():
            return [Reason(code="worker_starts", text="the server's worker is starting", unblock="wait a moment")]
        if not eligible:
            return _no_eligible_worker_reasons(job, placement_class, workers)
        available = [w for w in eligible if w.is_available]
        if not available:
            return _unavailable_worker_reasons(eligible)
        if is_held:
            return []
        reserved, closed = await explain_reservations(self._core, job, placement_class, available)
        others = [w for w in available if w.id not in closed]
        backlog = await self._backlog_reasons(job, placement_class, others) if others else []
        return [
            *_avoidance_reasons(job, placement_class, available),
            *await self._affinity_reasons(placement_class, available),
            *backlog,
            *reserved,
            *await explain_other_queue(self._core, job, available),
        ]

    async def _affinity_reasons(self, placement_class: PlacementClass, available: list[WorkerSession]) -> list[Reason]:
        """Explain a due job that is briefly reserved for a sticky or preferred worker."""
        state = await self._placement.get_class_state(placement_class.id)
        if state is None or self._clock.now() - state.first_run_at > PREFER_SECONDS * 1e6:
            return []
        sticky_worker = next((w for w in available if w.id == state.home), None) if state.home else None
        if sticky_worker is not None and len(available) > 1:
            return [_sticky_key_reason(placement_class.sticky, sticky_worker)]
        if placement_class.prefers and all(missing_labels(placement_class.prefers, w.offer) for w in available):
            return [_preference_reason(placement_class)]
        return []

    async def _backlog_reasons(
        self, job: Job, placement_class: PlacementClass, available: list[WorkerSession]
    ) -> list[Reason]:
        ahead = await self._jobs.count_jobs_ahead(job, MAX_COUNTED_AHEAD)
        busy = [w for w in available if w.leased >= w.offer.slots]
        if placement_class.is_sized and not ahead and len(busy) < len(available):
            return [_no_capacity_reason(placement_class, available)] if all(w.leased for w in available) else []
        if not ahead and len(busy) < len(available):
            return []
        deadlock = await self._find_deadlock(job, available)
        if ahead:
            return [*deadlock, backlog_reason(ahead, available)]
        return deadlock or [
            _busy_workers_reason(available, await self._list_running_jobs(job.namespace, available), self._clock.now())
        ]

    async def _list_running_jobs(self, namespace: str, workers: list[WorkerSession]) -> list[Job]:
        """Return the jobs running on these workers, longest-running first."""
        ids = {worker.id for worker in workers}
        selection = Selection(namespace=namespace, states=frozenset(LEASED))
        leased, _ = await self._listings.scan(selection, Index.STATE, MAX_LEASED)
        found = await self._jobs.find_many(namespace, [each.id for each in leased]) if leased else []
        running = [job for job in found if job.metadata.started_at and job.assignment and job.assignment.session in ids]
        return sorted(running, key=lambda job: job.metadata.started_at or 0)


def _is_building(job: Job) -> bool:
    return job.state is JobState.CLAIMED and job.progress is not None and job.progress.note.startswith(BUILDING_IMAGE)


def _summarize(job: Job) -> str:
    worker = job.assignment.worker if job.assignment else "a worker"
    if job.state.is_leased and job.metadata.cancel_requested_at is not None:
        return f"it is being cancelled, and ends when {worker} has stopped it or its lease expires"
    if job.progress is not None and _is_building(job):
        return f"{worker} is {job.progress.note}"
    return {
        JobState.BLOCKED: "it is waiting for other jobs",
        JobState.CLAIMED: f"{worker} has claimed the job and will start it as soon as a slot is free",
        JobState.IN_PROGRESS: f"it is running on {worker} (attempt {job.metadata.attempt})",
        JobState.COMPLETED: "it has completed",
        JobState.FAILED: f"it has failed: {_format_error(job)}",
        JobState.CANCELLED: f"it {describe_cancellation(job.error)}",
    }[job.state]


def _format_error(job: Job) -> str:
    if job.error is None:
        return "no message"
    return f"{job.error.type}: {job.error.message}" if job.error.message else job.error.type


def _failure_reason(job: Job, *, is_subject: bool) -> Reason:
    hint = f"run `blixard logs {job.id}` to see its output"
    if job.error and job.error.traceback:
        hint += f", or `blixard job {job.id}` for its traceback"
    new_code_hint = (
        ""
        if job.spec.runtime is Runtime.COMMAND
        else f", or `blixard retry --new-code {job.id}` to use the current code"
    )
    if job.error and job.error.type == "ImageBuildFailed":
        hint, new_code_hint = job.error.hint or hint, ", or submit it again if you change its packages or their files"
    return Reason(
        code="failed",
        text=f"it has failed: {_format_error(job)}"
        if is_subject
        else f"the first failure was job {job.id}: {_format_error(job)}",
        unblock=f"{hint}; retry it with `blixard retry {job.id}`{new_code_hint}",
    )


def _suspension_reason(job: Job, step: StoredStep) -> Reason:
    until = "" if step.wake_at is None else f" until {to_datetime(step.wake_at):%Y-%m-%d %H:%M:%S} UTC"
    if step.kind is StepKind.SLEEP:
        return Reason(code="sleeps", text=f"it is sleeping{until}", unblock="the job will resume automatically")
    names = step.names or (step.name,)
    return Reason(
        code="waits_for_signal",
        text=f"it is waiting for the signal {' or '.join(map(repr, names))}{until}",
        unblock=f"run `blixard signal {job.id} {names[0]} VALUE` to resume it",
    )


def _awaited_job_reason(job_id: str) -> Reason:
    return Reason(
        code="awaits_job",
        text=f"it is waiting for job {job_id} while holding its slot",
        unblock=f"run `blixard why {job_id}` to see what that job is waiting for",
    )


def _deadlock_reason(awaited: dict[str, str]) -> Reason:
    named = [f"{holder} for {job_id}" for holder, job_id in list(awaited.items())[:MAX_HOLDERS_SHOWN]]
    more = len(awaited) - len(named)
    return Reason(
        code="slots_wait",
        text=f"all slots are held by jobs that are waiting for other jobs: {', '.join(named)}"
        + (f" and {more} more" if more else ""),
        unblock="start a worker with more slots, or cancel one of them; a job submitted with `after` does not hold a "
        "slot while it waits",
    )


def _delay_reason(job: Job, wait: float) -> Reason:
    if job.outcome is OutcomeKind.RELEASED and job.error is not None and job.error.type == DOWNLOAD_FAILED:
        return Reason(code=DOWNLOAD_STUCK, text=job.error.message, unblock=DOWNLOAD_REMEDY)
    failures = job.metadata.failures
    why = f"it is waiting to retry after {plural(failures, 'failure')}" if failures else "it is not due yet"
    unblock = f"run `blixard retry {job.id}` to start it now"
    if job.outcome is OutcomeKind.RELEASED and job.error is not None:
        why = f"it was postponed ({job.error.message})"
        if job.error.hint:
            unblock = f"{job.error.hint}; then {unblock}"
    return Reason(code="not_due", text=f"{why}: {format_duration(wait)} to go", unblock=unblock)


def _no_app_worker_reason(job: Job) -> Reason:
    return Reason(
        code="no_app_worker",
        text=f"no worker of the installed app {job.spec.requirements.app} is connected",
        unblock="start one in the project's directory: `blixard worker --app MODULE:NAME`, or the worker command of "
        "its framework, such as `manage.py blixard worker` or `celery worker`",
    )


def _no_eligible_worker_reasons(
    job: Job, placement_class: PlacementClass, workers: list[WorkerSession]
) -> list[Reason]:
    # Ignore workers that belong to other submitters, since they can never claim the job.
    owners = {placement_class.submitter or None, None} if placement_class.is_open else {placement_class.submitter}
    workers = [w for w in workers if w.offer.submitter in owners]
    if not workers and placement_class.submitter:
        return [
            Reason(
                code="not_waited_for",
                text="it was submitted in embedded mode, and no process is waiting for its result",
                unblock=f"use `blixard wait {job.id}` to run this job, or `blixard serve` to run all such jobs",
            )
        ]
    if not workers:
        return [
            Reason(
                code="no_workers",
                text="no worker is connected",
                unblock=(
                    "start one with `blixard serve` (its worker may take a moment to start) or `blixard worker "
                    f"--server URL`; in embedded mode, `blixard wait {job.id}` runs the job"
                ),
            )
        ]
    reasons = [
        Reason(
            code="worker_unfit",
            text=f"{w.name} cannot claim it: {'; '.join(list_mismatches(placement_class, w.offer))}",
            unblock=_suggest_sandbox_fix(placement_class, w) or _suggest_worker(placement_class, w),
        )
        for w in workers[:MAX_WORKERS_SHOWN]
    ]
    summary = _missing_sandbox_reason(placement_class, workers) or Reason(
        code="no_fitting_worker",
        text="the connected worker cannot run it"
        if len(workers) == 1
        else f"none of the {len(workers)} connected workers can run it",
        unblock=reasons[0].unblock,
    )
    return [summary, *reasons]


def _missing_sandbox_reason(needs: PlacementClass, workers: list[WorkerSession]) -> Reason | None:
    for worker in workers:
        cause, _ = find_sandbox_obstacle(needs, worker.offer)
        if cause and len(list_mismatches(needs, worker.offer)) == 1:
            text = f"worker {worker.name} cannot create sandboxes ({cause})"
            return Reason(code="no_fitting_worker", text=text, unblock=_suggest_sandbox_fix(needs, worker))
    return None


def _suggest_sandbox_fix(placement_class: PlacementClass, worker: WorkerSession) -> str:
    _, fix = find_sandbox_obstacle(placement_class, worker.offer)
    alternative = WITHOUT_SANDBOX
    if IMAGE_LABEL in placement_class.labels:
        alternative += " and without --with or an image, after installing its packages in the worker's Python"
    return fix and f"to enable sandboxes: {fix}; or, {alternative}"


def _suggest_worker(placement_class: PlacementClass, unfit: WorkerSession) -> str:
    user_labels = {
        name: value for name, value in placement_class.labels.items() if name not in {*FEATURES, *EXCLUDING, APP_LABEL}
    }
    labels = " ".join(f"--label {name}={value}" for name, value in user_labels.items())
    resources = " ".join(f"--resource {name}={amount}" for name, amount in placement_class.resources.items())
    requirements = [
        f"runs the app {placement_class.app}"
        if placement_class.app
        else f"provides isolation {placement_class.isolation}",
        f"serves queue {placement_class.queue!r}",
        *([f"has {placement_class.cpus:g} CPUs"] if placement_class.cpus else []),
        *([f"has {format_size(placement_class.memory_mb * MIB)} of memory"] if placement_class.memory_mb else []),
        *([f"was started with {labels}"] if labels else []),
        *(
            [f"has a token for the namespace {placement_class.namespace}", "cannot open the server's data"]
            if WANTS_OWN in placement_class.labels
            else []
        ),
        *(
            f"runs a Blixard version that supports {FEATURES[name]}"
            for name in placement_class.labels
            if name in FEATURES and name not in unfit.offer.labels
        ),
        *(["uses QEMU"] if WANTS_VM_NETWORK in placement_class.labels else []),
        *([f"was started with {resources}"] if resources else []),
    ]
    return (
        f"start a {placement_class.worker_type} worker that {', '.join(requirements)}; `blixard doctor` shows what a "
        "host supports"
    )


def _unavailable_worker_reasons(eligible: list[WorkerSession]) -> list[Reason]:
    reasons = []
    cordoned = [w for w in eligible if w.cordoned_at is not None and w.state is SessionState.ONLINE]
    draining = [w for w in eligible if w.state is not SessionState.ONLINE]
    if unhealthy := [w for w in eligible if w.problem]:
        remedy = get_worker_remedy(unhealthy[0].problem)
        named = "; ".join(f"{w.name} is unhealthy because {w.problem}" for w in unhealthy[:MAX_WORKERS_SHOWN])
        reasons.append(Reason(code="unhealthy", text=f"no eligible worker is available: {named}", unblock=remedy))
    if cordoned:
        reasons.append(
            Reason(
                code="cordoned",
                text=f"all eligible workers are cordoned: {_join_names(cordoned)}",
                unblock=f"`blixard workers uncordon {cordoned[0].id}`, or start another worker",
            )
        )
    if draining:
        reasons.append(
            Reason(
                code="draining",
                text=f"all eligible workers are draining: {_join_names(draining)}",
                unblock="start another worker",
            )
        )
    return reasons


def _avoidance_reasons(job: Job, placement_class: PlacementClass, available: list[WorkerSession]) -> list[Reason]:
    """Explain a due job that may be waiting for another worker than the one on which it last failed."""
    if not placement_class.avoidance_key or job.error is None or job.assignment is None or len(available) < 2:
        return []
    text = f"it prefers another worker after its attempt on {job.assignment.worker}: {_format_error(job)}"
    return [Reason(code="avoids_worker", text=text, unblock="wait for another worker to have a free slot")]


def _join_names(workers: list[WorkerSession]) -> str:
    return ", ".join(w.name for w in workers[:MAX_WORKERS_SHOWN])


def _paused_queue_reason(queue: str, seconds: float) -> Reason:
    return Reason(
        code="paused",
        text=f"queue {queue!r} has been paused for {_format_rough_duration(seconds)}",
        unblock=f"`blixard queue resume {queue}`",
    )


def get_worker_remedy(problem: str) -> str:
    return RESTART_WORKER if problem == OUTDATED else REPAIR_WORKER


def paused_function_reason(name: str, seconds: float) -> Reason:
    return Reason(
        code=FUNCTION_PAUSED,
        text=f"function {name!r} has been paused for {_format_rough_duration(seconds)}",
        unblock=f"`blixard function resume {shlex.quote(name)}`",
    )


def _label(limit: ClassLimit) -> str:
    name = f"the limit of queue {limit.name!r}" if limit.kind == QUEUE else f"the limit {limit.name!r}"
    return f"{name} for key {limit.key!r}" if limit.key else name


def _limit_command(limit: ClassLimit) -> str:
    return f"`blixard queue set {limit.name}" if limit.kind == QUEUE else f"`blixard limit set {limit.name}"


def _limit_reached_reason(limit: ClassLimit, used: int, holders: list[str], *, has_runs: bool) -> Reason:
    separate = "give the workflow its own queue or limit, " if has_runs else ""
    held, more = ", ".join(holders), used - len(holders)
    return Reason(
        code="limit_concurrency",
        text=f"{_label(limit)} allows {limit.concurrency} at a time, and {used} are running: {held}"
        + (f" and {more} more" if more > 0 else ""),
        unblock=f"wait for one to finish, cancel one, {separate}or raise the limit: "
        f"{_limit_command(limit)} --concurrency N`",
    )


def _quota_reached_reason(state: QuotaState, name: str, size: Use, holders: list[tuple[str, Use]]) -> Reason:
    maximum, used, wanted = (getattr(amounts, name) for amounts in (state.quota, state.used, size))
    text = f"the namespace {state.namespace} may use {format_amount(name, maximum)} at a time"
    option = f"--{name.removesuffix('_mb')}"
    raise_hint = f"ask an owner: `blixard quota set {state.namespace} {option} N`"
    if wanted > maximum:
        return Reason(
            code="quota",
            text=f"{text}, and this job alone counts as {format_amount(name, wanted)}",
            unblock=f"request fewer resources, or {raise_hint}",
        )
    held = ", ".join(
        job if name == "running" else f"{job} ({format_amount(name, getattr(usage, name))})" for job, usage in holders
    )
    more = state.used.running - len(holders)
    text += f", and running jobs are using {format_amount(name, used)}: {held}{f' and {more} more' if more > 0 else ''}"
    if name != "running":
        text += f"; this job counts as {format_amount(name, wanted)}"
    return Reason(code="quota", text=text, unblock=f"wait for one to finish, or {raise_hint}")


def _rate_limit_reason(limit: ClassLimit, seconds: float) -> Reason:
    return Reason(
        code="limit_rate",
        text=f"{_label(limit)} allows {limit.rate}; the next job can start in {format_duration(max(0.0, seconds))}",
        unblock=f"wait, or raise the limit: {_limit_command(limit)} --rate N/s`",
    )


def _sticky_key_reason(key: str, sticky_worker: WorkerSession) -> Reason:
    return Reason(
        code="sticky",
        text=f"jobs with the sticky key {key!r} go to {sticky_worker.name}, which ran the last one and has "
        f"{sticky_worker.leased} of {plural(sticky_worker.offer.slots, 'slot')} in use",
        unblock=f"wait; after {PREFER_SECONDS:g} s, any eligible worker can claim it",
    )


def _preference_reason(placement_class: PlacementClass) -> Reason:
    labels = ", ".join(
        name if value == ANY_VALUE else f"{name}={value}" for name, value in placement_class.prefers.items()
    )
    return Reason(
        code="preferred",
        text=f"it prefers a worker with {labels}, but none is connected",
        unblock=f"wait; after {PREFER_SECONDS:g} s, any eligible worker can claim it",
    )


def _no_capacity_reason(placement_class: PlacementClass, available: list[WorkerSession]) -> Reason:
    sizes = [f"{placement_class.cpus:g} cpus"] if placement_class.cpus else []
    sizes += [format_size(placement_class.memory_mb * MIB)] if placement_class.memory_mb else []
    sizes += [f"{amount} {name}" for name, amount in placement_class.resources.items()]
    return Reason(
        code="no_room",
        text=f"it needs {', '.join(sizes)}, but running jobs are using the capacity of {_join_names(available)}",
        unblock="wait for one to finish, or add a worker",
    )


def _busy_workers_reason(workers: list[WorkerSession], running: list[Job], now: int) -> Reason:
    slots = sum(worker.offer.slots for worker in workers)
    which = {1: "the only slot is", 2: "both slots are"}.get(slots, f"all {slots} slots are")
    named = [
        f"{job.spec.name} ({_format_rough_duration((now - (job.metadata.started_at or now)) / 1e6)})"
        for job in running[:MAX_HOLDERS_SHOWN]
    ]
    more = f" and {len(running) - len(named)} more" if len(running) > len(named) else ""
    return Reason(
        code="queue",
        text=f"{which} busy{': ' if named else ''}{', '.join(named)}{more}",
        unblock="wait, or add workers or slots",
    )


def _format_rough_duration(seconds: float) -> str:
    """Format a duration in whole minutes, so that live dashboard pages do not change constantly."""
    return format_duration(seconds // 60 * 60) if seconds >= 60 else "under a minute"
