"""Summarize the health of the service, with its alerts and their remedies."""

from __future__ import annotations

import contextlib
import datetime as dt
from collections.abc import Sequence

import msgspec

from blixard.domain.worker import SessionState
from blixard.errors import Unavailable
from blixard.protocol import routes
from blixard.protocol.cluster import ClusterView
from blixard.protocol.jobs import StatsView
from blixard.protocol.troubles import (
    CLUSTER_FAILURES,
    STORE_FAILS,
    TRIGGER_FAILURE,
    WEBHOOK_FAILURES,
    WORKER_UNHEALTHY,
    Trouble,
    summarize_status,
)
from blixard.protocol.workers import WorkerView
from blixard.server.dashboard.page_request import PageRequest
from blixard.server.dashboard.remedies import Remedy, find_remedy

STORE_SECONDS = 15.0
"""How long the result of a store health check may be reused."""
_TITLES = {
    "no_workers": "No worker is connected",
    "no_app_worker": "No worker has the app for jobs in {queue}",
    **dict.fromkeys(("no_fitting_worker", "worker_unfit"), "No worker fits some jobs in {queue}"),
    "cordoned": "Jobs in {queue} wait for cordoned workers",
    "draining": "Jobs in {queue} wait for draining workers",
    "unhealthy": "Jobs in {queue} wait for unhealthy workers",
    "paused": "The {queue} is paused",
    "jobs_fail": "Jobs are failing",
    WORKER_UNHEALTHY: "A worker is unhealthy",
    TRIGGER_FAILURE: "A trigger is failing",
    **dict.fromkeys(WEBHOOK_FAILURES, "A webhook delivers nothing"),
}
"""Short titles for the alerts with long texts. They apply only if a button leads to the cause."""


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    text: str
    unblock: str
    remedy: Remedy | None = None
    short_text: str = ""

    @property
    def title(self) -> str:
        return self.short_text if self.short_text and self.remedy else self.text


class ServiceState(msgspec.Struct, frozen=True, kw_only=True):
    """The health of the service. ``summary`` is the headline; ``oldest`` is the earliest due time of a waiting job."""

    is_well: bool
    summary: str
    troubles: list[Alert]
    oldest: dt.datetime | None


async def check_service(
    request: PageRequest, stats: StatsView, workers: Sequence[WorkerView], cluster: ClusterView
) -> ServiceState:
    """Check the store and the cluster, and fetch all other alerts."""
    troubles: list[Trouble] = []
    with contextlib.suppress(Unavailable):  # alerts need a leader, and its absence is reported anyway
        troubles = await request.call(routes.TROUBLES)
    # The health check would repeat that alert, and wait for a disk that hangs.
    is_known_to_fail = any(each.code == STORE_FAILS for each in troubles)
    alerts = [] if is_known_to_fail else await _store_alerts(request)
    alerts += _cluster_alerts(cluster)
    for each in troubles:
        if each.code in CLUSTER_FAILURES and cluster.is_degraded and cluster.advice:
            continue  # The advice is more detailed.
        remedy = find_remedy(request, each.code, queue=each.queue or "")
        short_text = _TITLES.get(each.code, "").format(queue=f"queue {each.queue!r}")
        alerts.append(Alert(text=each.text, unblock=each.unblock, remedy=remedy, short_text=short_text))
    ready = sum(worker.state is SessionState.ONLINE and not worker.cordoned for worker in workers)
    return ServiceState(
        is_well=not alerts,
        summary=summarize_status(stats, ready, [alert.title for alert in alerts], noun="alerts"),
        troubles=alerts,
        oldest=min(stats.due_since.values(), default=None),
    )


async def _store_alerts(request: PageRequest) -> list[Alert]:
    try:
        await request.context.plane.health.check(max_age=STORE_SECONDS)
    except Unavailable as error:
        return [Alert(text=error.message, unblock=error.hint or "")]
    return []


def _cluster_alerts(cluster: ClusterView) -> list[Alert]:
    if not cluster.is_degraded:
        return []
    remedy = Remedy(label="See the cluster", place="cluster")
    return [Alert(text="; ".join(cluster.advice) or "The cluster is degraded.", unblock="", remedy=remedy)]
