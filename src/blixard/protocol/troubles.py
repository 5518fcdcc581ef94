"""Messages and routes for alerts, and the status summary shown by the dashboard and ``blixard top``."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.domain.state_machine import LEASED, count_jobs
from blixard.domain.values.json_view import JsonView
from blixard.errors import StorePaused
from blixard.protocol.jobs import StatsView
from blixard.protocol.route import NOTHING, READ_SCOPE, Route

WEBHOOK_FAILURES = ("webhook_fails", "webhook_hears_nothing")
TRIGGER_FAILURE = "trigger_fails"
OUTBOX_STALLED = "outbox_stalled"
OUTBOX_REJECTED = "outbox_rejected"
FUNCTION_PAUSED = "function_paused"
"""The code of a paused function's alert, and of the reason why its jobs wait."""
CERTIFICATE_EXPIRES = "certificate_expires"
CERTIFICATE_EXPIRED = "certificate_expired"
TOKEN_EXPIRES = "token_expires"  # noqa: S105 -- the code of an alert
STORE_PAUSED = StorePaused.code
KEY_MISSING = "key_missing"
"""The code of the alert for a missing encryption key, and of the reason why jobs wait for it."""
WRITES_LOST = "writes_lost"
DISK_LOW = "disk_low"
DISK_FULL = "disk_full"
STORE_FAILS = "store_fails"
"""The code of the alert for failing writes, and of the reason why a job's output cannot be stored."""
SANDBOX_STRANDED = "sandbox_stranded"
SANDBOX_OUTDATED = "sandbox_outdated"
JOB_WARNING = "job_warns"
WORKER_UNHEALTHY = "worker_unhealthy"
OBJECT_STORE_SILENT = "object_store_silent"
OBJECT_STORE_REFUSES = "object_store_refuses"
UPLOAD_STUCK = "upload_stuck"
DOWNLOAD_STUCK = "download_stuck"
WRONG_STORE = "wrong_store"
TWO_STORES = "two_stores"
BLOBS_NOT_OWNED = "blobs_not_owned"
BLOBS_CONTESTED = "blobs_contested"
BLOBS_CLAIM_PENDING = "blobs_claim_pending"
BLOB_MARKER_FAILS = "blob_marker_fails"
BLOB_GUARD_CODES = (BLOBS_NOT_OWNED, BLOBS_CONTESTED, BLOBS_CLAIM_PENDING, BLOB_MARKER_FAILS)
DIRECTORY_NOT_OWNED = "directory_not_owned"
NO_MAJORITY = "no_majority"
NODE_DIVERGED = "node_diverged"
NODE_LAGS = "node_lags"
NODE_UNREACHABLE = "node_unreachable"
CLOCK_SKEW = "clock_skew"
CLOCK_JUMPED = "clock_jumped"
PRUNING_DELAYED = "pruning_delayed"
PRUNING_AWAITS_WEBHOOKS = "pruning_awaits_webhooks"
CLUSTER_FAILURES = (NO_MAJORITY, NODE_DIVERGED, NODE_LAGS, NODE_UNREACHABLE)
FAILURES = (
    *CLUSTER_FAILURES,
    CLOCK_SKEW,
    CLOCK_JUMPED,
    PRUNING_DELAYED,
    PRUNING_AWAITS_WEBHOOKS,
    STORE_PAUSED,
    DISK_LOW,
    DISK_FULL,
    STORE_FAILS,
    KEY_MISSING,
    WRITES_LOST,
    CERTIFICATE_EXPIRES,
    CERTIFICATE_EXPIRED,
    TOKEN_EXPIRES,
    WORKER_UNHEALTHY,
    OBJECT_STORE_SILENT,
    OBJECT_STORE_REFUSES,
    UPLOAD_STUCK,
    DOWNLOAD_STUCK,
    *BLOB_GUARD_CODES,
    DIRECTORY_NOT_OWNED,
    WRONG_STORE,
    TWO_STORES,
    "jobs_fail",
    JOB_WARNING,
    "schedule_fails",
    TRIGGER_FAILURE,
    OUTBOX_STALLED,
    OUTBOX_REJECTED,
    *WEBHOOK_FAILURES,
    SANDBOX_STRANDED,
    SANDBOX_OUTDATED,
)
"""Alert codes for failures, as opposed to reasons why a job is waiting."""


class Trouble(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """An alert that needs an operator's attention, with a suggested fix in ``unblock``.

    ``code`` is stable: either the code of a reason why a job is waiting, or one of ``FAILURES``. ``queue`` is the queue
    of the waiting jobs, if there are any.
    """

    code: str
    text: str
    unblock: str
    queue: str | None = None


def summarize_status(stats: StatsView, ready: int, alerts: Sequence[str], *, noun: str = "problems") -> str:
    """Summarize the system's status in one line.

    ``ready`` is the number of workers that accept jobs, and ``alerts`` holds one sentence per alert. ``noun`` is the
    word for several of them.
    """
    if alerts:
        return alerts[0] if len(alerts) == 1 else f"{len(alerts)} {noun} need attention"
    if not ready:
        return "No worker is connected, and no jobs are waiting"
    running = count_jobs(stats.jobs, LEASED)
    parts = ["1 worker" if ready == 1 else f"{ready:,} workers"]
    if running:
        parts.append("1 job running" if running == 1 else f"{running:,} jobs running")
    return f"All is well: {', '.join(parts)}, nothing stuck"


TROUBLES = Route(
    name="troubles",
    summary="List alerts: jobs that cannot run, and failing jobs, schedules, triggers and webhooks",
    method="GET",
    path="/troubles",
    request=NOTHING,
    reply=list[Trouble],
    served_by="alerts.find",
    scopes=READ_SCOPE,
)
