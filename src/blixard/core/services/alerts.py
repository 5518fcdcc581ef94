"""Alerts that need attention: jobs that cannot run, and failing jobs, schedules, triggers and webhooks.

Every interface shows this list. It is computed from counters and the first rows of indexes, so its cost does not depend
on the number of jobs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from blixard.core.services.apps import AppService
from blixard.core.services.automation.schedules import ScheduleService
from blixard.core.services.cluster import ClusterService
from blixard.core.services.disk_space import (
    INODE_REMEDY,
    REMEDY,
    DiskSpaceService,
    describe_low_inodes,
    describe_low_space,
)
from blixard.core.services.guards.alerts import GuardAlerts
from blixard.core.services.guards.guarded_clock import get_system_clock
from blixard.core.services.history import HistoryService
from blixard.core.services.jobs.job_problems import JobProblemService
from blixard.core.services.jobs.job_queries import MAX_BACKLOGS, BacklogView, JobQueryService
from blixard.core.services.jobs.why import get_worker_remedy, paused_function_reason
from blixard.core.services.store_failures import StoreFailures
from blixard.core.services.transfer_status import TransferStatus
from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.all import Repositories
from blixard.core.storage.repositories.listings import Selection
from blixard.core.storage.repositories.webhooks import StoredWebhook
from blixard.domain.clock import Clock
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.rules.expiry import describe_expiry
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import plural
from blixard.errors import StoreUnavailable
from blixard.protocol.jobs import Reason
from blixard.protocol.schedules import MAX_RECENT_RUNS
from blixard.protocol.troubles import (
    DISK_FULL,
    DISK_LOW,
    FUNCTION_PAUSED,
    JOB_WARNING,
    NO_MAJORITY,
    SANDBOX_OUTDATED,
    SANDBOX_STRANDED,
    TOKEN_EXPIRES,
    TRIGGER_FAILURE,
    WORKER_UNHEALTHY,
    Trouble,
)
from blixard.protocol.webhooks import WebhookState

BLOCKING_CODES = {
    "no_workers",
    "no_app_worker",
    "not_waited_for",
    "no_fitting_worker",
    "cordoned",
    "draining",
    "unhealthy",
    "paused",
}
"""Reason codes that require intervention."""
MIN_FAILED_JOBS = 5
MIN_FAILURE_RATE = 0.1
"""An alert needs at least ``MIN_FAILED_JOBS`` failures that make up this fraction of the last hour's jobs."""
MIN_CONSECUTIVE_FAILURES = 2
"""Consecutive failed jobs of a schedule that raise an alert."""
MIN_DELIVERY_ATTEMPTS = 3
"""Failed webhook delivery attempts that raise an alert. This many take about half a minute."""
MIN_AUTH_FAILURES = 5
"""Consecutive trigger messages with an invalid signature that raise an alert."""
REJECTION_SECONDS = 24 * 3600
"""How long the alert for a rejected trigger message lasts."""
WARNING_SECONDS = 24 * 3600
"""How long the alert for a job's warning lasts."""
MAX_NAMES_SHOWN = 3
MAX_FAILING = 100
"""Maximum number of failing schedules or job names examined."""
_REPLACE_WORKER = (
    "start a second worker with a new token, run `blixard workers drain NAME` for the first, and revoke the old token "
    "when that worker has exited"
)
_SEE_PROBLEMS = "run `blixard problems` to group them by error"


class AlertService:
    def __init__(
        self,
        repositories: Repositories,
        queries: JobQueryService,
        history: HistoryService,
        problems: JobProblemService,
        schedules: ScheduleService,
        disk: DiskSpaceService,
        store_failures: StoreFailures,
        transfers: TransferStatus,
        clock: Clock,
        cluster: ClusterService,
        guard_alerts: GuardAlerts,
        check_guards: Callable[[], Awaitable[None]],
    ) -> None:
        self._repositories = repositories
        self._queries = queries
        self._history = history
        self._problems = problems
        self._schedules = schedules
        self._disk = disk
        self._store_failures = store_failures
        self._transfers = transfers
        self._clock = clock
        self._cluster = cluster
        self._guard_alerts = guard_alerts
        self._check_guards = check_guards
        self._apps = AppService(repositories, clock)

    async def find(self, namespace: str) -> list[Trouble]:
        """Return the alerts, starting with those that block jobs. Without a leader, only the cluster's are known."""
        try:
            found = await self._find_in_store(namespace)
        except StoreUnavailable:
            found = await self._cluster.find_alerts()
            if not _lacks_majority(found):
                raise
            return [*found, *self._guard_alerts.list_active()]
        cluster_alerts = await self._cluster.find_alerts()
        # Disks that hang on most nodes would raise both alerts.
        failures = [] if _lacks_majority(cluster_alerts) else self._store_failures.find_alerts()
        return [*failures, *found, *cluster_alerts]

    async def _find_in_store(self, namespace: str) -> list[Trouble]:
        await self._check_guards()
        return [
            *await self._find_low_space(),
            *self._guard_alerts.list_active(),
            *await self._find_unhealthy_workers(namespace),
            *await self._find_expiring_tokens(namespace),
            *await self._transfers.find_alerts(namespace),
            *await self._find_blocked_jobs(namespace),
            *await self._find_paused_functions(namespace),
            *await self._find_stranded_sandboxes(namespace),
            *await self._find_outdated_sandboxes(namespace),
            *await self._apps.find_alerts(namespace),
            *await self._find_failing_jobs(namespace),
            *await self._find_failing_schedules(namespace),
            *await self._find_failing_triggers(namespace),
            *await self._find_failing_webhooks(namespace),
            *await self._find_job_warnings(namespace),
        ]

    async def _find_low_space(self) -> list[Trouble]:
        available = await self._disk.measure_if_low()
        inodes = self._disk.count_inodes_if_low()
        if inodes == 0 or (inodes is not None and available is None):
            code = DISK_LOW if inodes else DISK_FULL
            return [Trouble(code=code, text=describe_low_inodes(inodes), unblock=INODE_REMEDY)]
        if available is None:
            return []
        return [Trouble(code=DISK_LOW if available else DISK_FULL, text=describe_low_space(available), unblock=REMEDY)]

    async def _find_unhealthy_workers(self, namespace: str) -> list[Trouble]:
        unhealthy = [worker for worker in await self._repositories.sessions.list_live(namespace) if worker.problem]
        texts = [f"Worker {worker.name} claims no jobs: {worker.problem}" for worker in unhealthy[:MAX_NAMES_SHOWN]]
        if len(unhealthy) > MAX_NAMES_SHOWN:
            texts.append(f"{len(unhealthy):,} workers are unhealthy in total; `blixard workers` lists them")
        return [
            Trouble(code=WORKER_UNHEALTHY, text=text, unblock=get_worker_remedy(worker.problem))
            for text, worker in zip(texts, unhealthy, strict=False)
        ]

    async def _find_expiring_tokens(self, namespace: str) -> list[Trouble]:
        now = to_datetime(get_system_clock(self._clock).now())
        texts = []
        for token in await self._repositories.tokens.list_expiring_of_workers(namespace):
            if expiry := describe_expiry(to_datetime(token.created_at), to_datetime(token.expires_at), now):
                others = f" and {plural(token.workers - 1, 'other')}" if token.workers > 1 else ""
                texts.append(f"The token {token.name!r} of worker {token.worker}{others} {expiry}")
        if len(texts) > MAX_NAMES_SHOWN:
            texts[MAX_NAMES_SHOWN:] = [f"{len(texts):,} tokens of workers expire soon in total"]
        return [Trouble(code=TOKEN_EXPIRES, text=text, unblock=_REPLACE_WORKER) for text in texts]

    async def _find_blocked_jobs(self, namespace: str) -> list[Trouble]:
        """Return one alert for each cause that blocks jobs, however many placement classes it affects."""
        backlogs = await self._queries.backlogs(namespace)
        groups: dict[str, tuple[Reason, list[BacklogView]]] = {}
        for backlog in backlogs:
            reasons = (await self._queries.why(namespace, backlog.first.id)).reasons
            if reasons and reasons[0].code in BLOCKING_CODES:
                why = primary_reason(reasons)
                # Group pauses by queue, because the text includes the duration of the pause and can vary.
                key = f"queue {backlog.first.queue}" if why.code == "paused" else why.text
                groups.setdefault(key, (why, []))[1].append(backlog)
        return [
            Trouble(
                code=why.code,
                text=f"{_describe_jobs(group, len(backlogs))} cannot run: {why.text}",
                unblock=why.unblock,
                queue=group[0].first.queue,
            )
            for why, group in groups.values()
        ]

    async def _find_paused_functions(self, namespace: str) -> list[Trouble]:
        times = await self._repositories.function_pauses.get_pause_times(namespace)
        now = self._clock.now()
        reasons = [paused_function_reason(name, (now - at) / 1e6) for name, at in list(times.items())[:MAX_NAMES_SHOWN]]
        found = [Trouble(code=FUNCTION_PAUSED, text=f"The {why.text}", unblock=why.unblock) for why in reasons]
        if len(times) > MAX_NAMES_SHOWN:
            text = f"{len(times)} functions are paused in total"
            found.append(Trouble(code=FUNCTION_PAUSED, text=text, unblock="run `blixard function paused` to list them"))
        return found

    async def _find_stranded_sandboxes(self, namespace: str) -> list[Trouble]:
        found = []
        for worker, names in (await self._repositories.sandboxes.list_stranded(namespace)).items():
            text = f"the latest files of {_name_sandboxes(names)} are only on worker {worker}, which is offline"
            remedy = (
                "start that worker with its data directory, or accept the loss with "
                "`blixard sandbox resume NAME --rollback`, or for all with `blixard store resume --release-sandboxes`"
            )
            found.append(Trouble(code=SANDBOX_STRANDED, text=text, unblock=remedy))
        return found

    async def _find_outdated_sandboxes(self, namespace: str) -> list[Trouble]:
        found = []
        for worker, names in (await self._repositories.sandboxes.list_outdated(namespace)).items():
            text = f"worker {worker} has files of {_name_sandboxes(names)} that may be newer than the server's"
            remedy = (
                "copy what you need from the directory that its log names, and then dismiss this with "
                "`blixard sandbox resume NAME --rollback`"
            )
            found.append(Trouble(code=SANDBOX_OUTDATED, text=text, unblock=remedy))
        return found

    async def _find_failing_jobs(self, namespace: str) -> list[Trouble]:
        """Return an alert if many jobs are failing. Jobs that were retried and ignored problems do not count."""
        past = await self._history.sum_last_hour(namespace)
        now = sum(
            counts.get(JobState.FAILED, 0) for counts in (await self._repositories.jobs.count(namespace)).values()
        )
        failed, ended = min(past.failed, now), past.failed + past.completed
        if failed < MIN_FAILED_JOBS:
            return []
        recent = await self._problems.summarize_recent(namespace)
        failed -= recent.ignored
        if failed < MIN_FAILED_JOBS:
            return []
        if failed < ended * MIN_FAILURE_RATE:
            return await self._find_failing_names(namespace, dismissed=past.failed - failed)
        detail = ""
        if recent.worst is not None and recent.worst[1] * 2 > failed:
            worst = recent.worst[0]
            detail = f", most of them {worst.name!r}" if worst.name else ""
            detail += f" with {worst.error_type}" if detail and worst.error_type else ""
        text = f"{failed:,} of {ended:,} jobs that finished in the last hour failed{detail}"
        return [Trouble(code="jobs_fail", text=text, unblock=_SEE_PROBLEMS)]

    async def _find_failing_names(self, namespace: str, *, dismissed: int) -> list[Trouble]:
        """Return an alert for the job names with a high failure rate, which a large map would hide in the total.

        ``dismissed`` is the number of failures that were retried or are ignored.
        """
        rates = await self._history.list_failure_rates(namespace, MAX_FAILING)
        failing = [(name, count) for name, count, done in rates if count >= (count + done) * MIN_FAILURE_RATE]
        failed = sum(count for _, count in failing) - dismissed
        if failed < MIN_FAILED_JOBS:
            return []
        worst = failing[0][0]
        own = sum(count for name, count, _ in rates if name == worst)  # A name has a row for each of its queues.
        text = f"{plural(own, 'job')} like {worst!r} failed in the last hour"
        if others := {name for name, _ in failing} - {worst}:
            text += f", as did jobs of {plural(len(others), 'other function')}"
        return [Trouble(code="jobs_fail", text=text, unblock=_SEE_PROBLEMS)]

    async def _find_job_warnings(self, namespace: str) -> list[Trouble]:
        """Return an alert for each of the latest jobs that may repeat or lose work, or are near a limit."""
        since = self._clock.now() - WARNING_SECONDS * 1_000_000
        found = []
        for topic in (WarningTopic.NEW_CODE, WarningTopic.LIMIT, WarningTopic.OPEN_TRANSACTION):
            warnings = await self._repositories.steps.list_recent_warnings(namespace, topic, since, MAX_NAMES_SHOWN)
            found += [
                Trouble(
                    code=JOB_WARNING, text=f"Job {job_id}: {text}", unblock=f"run `blixard job {job_id}` for details"
                )
                for job_id, text in warnings.items()
            ]
        return found

    async def _find_failing_schedules(self, namespace: str) -> list[Trouble]:
        failing = [
            view
            for view in await self._schedules.list_failing(namespace, MAX_FAILING)
            if view.problem is not None or view.failures >= MIN_CONSECUTIVE_FAILURES
        ]
        if len(failing) > MAX_NAMES_SHOWN:
            names = ", ".join(view.name for view in failing[:MAX_NAMES_SHOWN])
            total = f"{len(failing)}{' or more' if len(failing) == MAX_FAILING else ''}"
            text = f"{total} schedules are failing repeatedly: {names} and others"
            return [Trouble(code="schedule_fails", text=text, unblock="run `blixard schedule list` to list schedules")]
        found = []
        for view in failing:
            text = f"Schedule {view.name!r} cannot submit its job: {view.problem}"
            if view.problem is None:
                count = f"{view.failures}{' or more' if view.failures == MAX_RECENT_RUNS else ''}"
                text = f"The last {count} jobs of schedule {view.name!r} failed"
            unblock = f"run `blixard schedule show {view.name}` for details"
            found.append(Trouble(code="schedule_fails", text=text, unblock=unblock))
        return found

    async def _find_failing_triggers(self, namespace: str) -> list[Trouble]:
        found = []
        for trigger in await self._repositories.triggers.list_failing(namespace, MIN_AUTH_FAILURES):
            text = f"Trigger {trigger.name!r} could not start a job for its last message: {trigger.problem}"
            unblock = (
                f"run `blixard trigger deliveries {trigger.name}` to see the message, then redeliver it from the sender"
            )
            if trigger.refused >= MIN_AUTH_FAILURES:
                text = (
                    f"The last {trigger.refused:,} messages to trigger {trigger.name!r} failed authentication: "
                    f"{trigger.fault}"
                )
                unblock = f"set the same secret on both sides: `blixard trigger rotate {trigger.name}`"
            found.append(Trouble(code=TRIGGER_FAILURE, text=text, unblock=unblock))
        since = self._clock.now() - REJECTION_SECONDS * 1_000_000
        for trigger in await self._repositories.triggers.list_rejecting(namespace, since):
            text = f"Trigger {trigger.name!r} rejected a message within the last day: {trigger.rejected_reason}"
            unblock = (
                f"run `blixard trigger show {trigger.name}` for details, then fix the sender and redeliver the message"
            )
            found.append(Trouble(code=TRIGGER_FAILURE, text=text, unblock=unblock))
        return found

    async def _find_failing_webhooks(self, namespace: str) -> list[Trouble]:
        found = []
        for webhook in await self._repositories.webhooks.list_all(namespace):
            name = webhook.name
            if webhook.state is WebhookState.DEAD:
                text, unblock = (
                    f"Webhook {name!r} was disabled because its messages could not be delivered",
                    f"re-enable it with `blixard webhook resume {name}`",
                )
            elif webhook.attempt >= MIN_DELIVERY_ATTEMPTS:
                text = f"Webhook {name!r} cannot reach its receiver: {webhook.attempt} attempts failed"
                unblock = f"run `blixard webhook deliveries {name}` for details"
            elif schedule := await self._find_misnamed_schedule(webhook):
                text = f"Webhook {name!r} matches no events: {schedule!r} is the name of a schedule, not of a job"
                unblock = f"recreate the webhook with `--schedule {schedule}` instead of `--job-name`"
                found.append(Trouble(code="webhook_hears_nothing", text=text, unblock=unblock))
                continue
            else:
                continue
            found.append(Trouble(code="webhook_fails", text=text, unblock=unblock))
        return found

    async def _find_misnamed_schedule(self, webhook: StoredWebhook) -> str:
        """Return the webhook's job name filter if it matches a schedule but no job, or else an empty string."""
        name = webhook.job_name
        if name is None or await self._repositories.listings.find_specs(
            Selection(namespace=webhook.namespace, name=name)
        ):
            return ""
        return name if await self._repositories.schedules.find(webhook.namespace, name) else ""


def primary_reason(reasons: Sequence[Reason]) -> Reason:
    """Return the most informative reason. With a single unsuitable worker, that is what the worker lacks."""
    is_one_worker = len(reasons) == 2 and reasons[0].code == "no_fitting_worker"
    return reasons[1] if is_one_worker else reasons[0]


def _lacks_majority(alerts: Sequence[Trouble]) -> bool:
    return any(alert.code == NO_MAJORITY for alert in alerts)


def _describe_jobs(group: Sequence[BacklogView], known: int) -> str:
    """Describe a group of jobs by its first one. The count is a lower bound if ``known`` reached ``MAX_BACKLOGS``."""
    pending, name = sum(backlog.pending for backlog in group), f"{group[0].first.name!r}"
    if pending == 1:
        return f"The job {name}"
    return f"{'At least ' if len(group) > 1 and known == MAX_BACKLOGS else ''}{pending:,} jobs like {name}"


def _name_sandboxes(names: list[str]) -> str:
    noun = "sandbox" if len(names) == 1 else "sandboxes"
    shown = ", ".join(names[:MAX_NAMES_SHOWN])
    if len(names) > MAX_NAMES_SHOWN:
        shown += f" and {len(names) - MAX_NAMES_SHOWN} more"
    return f"{noun} {shown}"
