"""The workers and outboxes of installed apps. The server cannot read an outbox, so each relay reports on its own."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator

import msgspec

from blixard.core.services.views import job_view, to_datetime
from blixard.core.storage.repositories.all import Repositories
from blixard.domain.clock import Clock
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.domain.spec import check_text
from blixard.domain.text.quantities import format_duration, plural
from blixard.protocol.jobs import JobView
from blixard.protocol.jobs.apps import HEARTBEAT_SECONDS, AppView, BacklogView, OutboxReport, OutboxView
from blixard.protocol.troubles import OUTBOX_REJECTED, OUTBOX_STALLED, Trouble

MAX_OUTBOXES = 100
"""Outboxes listed per namespace. Those with the oldest reports are dropped."""
STALE_SECONDS = 3 * HEARTBEAT_SECONDS
RETENTION_SECONDS = 7 * 24 * 3600
"""How long an outbox without a relay is listed. After that, its app is assumed to be retired."""
MAX_WAIT_SECONDS = 60.0
"""How long a row may wait before it raises an alert."""


class AppService:
    def __init__(self, repositories: Repositories, clock: Clock) -> None:
        self._jobs = repositories.jobs
        self._outboxes = repositories.outboxes
        self._placement = repositories.placement
        self._sessions = repositories.sessions
        self._clock = clock

    async def report(self, namespace: str, report: OutboxReport) -> None:
        """Replace the previous report about an outbox. Raises ``InvalidRequest``."""
        check_text("app", report.app)
        check_text("name", report.name)
        since = self._ago(RETENTION_SECONDS)
        await self._outboxes.put(namespace, report, now=self._clock.now(), since=since, max_count=MAX_OUTBOXES)

    async def apps(self, namespace: str) -> list[AppView]:
        """Return the apps that have a worker or an outbox, sorted by name."""
        workers = defaultdict[str, list[str]](list)
        for session in await self._sessions.list_live(namespace):
            if session.offer.app is not None:
                workers[session.offer.app].append(session.name)
        outboxes = defaultdict[str, list[OutboxView]](list)
        for report, reported_at in await self._outboxes.list_since(namespace, self._ago(RETENTION_SECONDS)):
            is_stale = report.app not in workers or reported_at < self._ago(STALE_SECONDS)
            view = OutboxView(**msgspec.structs.asdict(report), reported_at=to_datetime(reported_at), is_stale=is_stale)
            outboxes[report.app].append(view)
        return [
            AppView(name=name, workers=workers[name], outboxes=outboxes[name]) for name in sorted({*workers, *outboxes})
        ]

    async def backlog(self, namespace: str, *, app: str, queue: str) -> BacklogView:
        return BacklogView(await self._placement.count_pending(namespace, app, queue))

    async def task_jobs(self, namespace: str, *, task: str) -> list[JobView]:
        ids = await self._jobs.find_ids_of_task(namespace, task, MAX_BATCH_JOBS)
        return [job_view(job) for job in await self._jobs.find_many(namespace, ids)]

    async def find_alerts(self, namespace: str) -> list[Trouble]:
        """Return an alert for each outbox whose rows wait, and for each that has rejected rows."""
        outboxes = [outbox for app in await self.apps(namespace) for outbox in app.outboxes]
        return [alert for outbox in outboxes for alert in self._check(outbox)]

    def _check(self, outbox: OutboxView) -> Iterator[Trouble]:
        subject = f"The outbox {outbox.name!r} of the app {outbox.app!r}"
        wait = outbox.get_wait(to_datetime(self._clock.now()))
        if outbox.is_stale:
            unblock = (
                f"start a worker of the app, or if it is retired, run `blixard undeploy {shlex.quote(outbox.app)}`"
            )
            yield Trouble(code=OUTBOX_STALLED, text=f"{subject} has no relay, so its jobs wait", unblock=unblock)
        elif outbox.error is not None:
            text = f"{subject} cannot be relayed: {outbox.error}"
            yield Trouble(code=OUTBOX_STALLED, text=text, unblock="fix the cause, and the relay resumes by itself")
        elif wait > MAX_WAIT_SECONDS:
            text = f"{subject} has {plural(outbox.waiting, 'waiting row')}, the oldest for {format_duration(wait)}"
            yield Trouble(code=OUTBOX_STALLED, text=text, unblock="if that does not shrink, read the worker's log")
        if outbox.rejected:
            text = f"{subject} has {plural(outbox.rejected, 'rejected row')}"
            unblock = "run `manage.py blixard outbox --failed` in Django, or read the table's `error` column"
            yield Trouble(code=OUTBOX_REJECTED, text=text, unblock=unblock)

    def _ago(self, seconds: float) -> int:
        return self._clock.now() - int(seconds * 1e6)
