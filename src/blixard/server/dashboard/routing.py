"""The dashboard's routing table, which maps paths below ``/ui/`` to handlers."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from blixard.server.api.http.response import Response
from blixard.server.dashboard import login_page, notebook
from blixard.server.dashboard.live_views import POLL_SECONDS, SANDBOX_POLL_SECONDS
from blixard.server.dashboard.page_request import PageRequest
from blixard.server.dashboard.pages import (
    batches,
    cluster,
    events,
    functions,
    history,
    job,
    job_log,
    job_runs,
    jobs,
    jobs_bulk,
    jobs_export,
    limits,
    overview,
    problems,
    queues,
    sandbox_files,
    sandboxes,
    schedule,
    schedules,
    settings,
    triggers,
    webhooks,
    workers,
)
from blixard.server.dashboard.pages.teams import audit, confirm, members, namespaces, secrets, tokens

_PART = re.compile(r"\{(\w+)\}")


@dataclass(frozen=True)
class Page:
    """A dashboard route. ``pattern`` matches the path below ``/ui/``."""

    method: str
    pattern: re.Pattern[str]
    show: Callable[[PageRequest], Awaitable[Response]]
    is_live: bool = False
    """Whether the page receives live updates."""
    poll_seconds: float = POLL_SECONDS
    """Seconds after which the page is re-rendered even if the store has not changed."""


def _live_page(
    path: str, show: Callable[[PageRequest], Awaitable[Response]], poll_seconds: float = POLL_SECONDS
) -> Page:
    return replace(_get_page(path, show), is_live=True, poll_seconds=poll_seconds)


def _get_page(path: str, show: Callable[[PageRequest], Awaitable[Response]]) -> Page:
    return Page("GET", re.compile(_PART.sub(r"(?P<\1>[^/]+)", path)), show)


def _post_page(path: str, act: Callable[[PageRequest], Awaitable[Response]]) -> Page:
    return Page("POST", re.compile(_PART.sub(r"(?P<\1>[^/]+)", path)), act)


PAGES = (
    _live_page("", overview.show),
    _live_page("history", history.show),
    _get_page("history/data", history.data),
    _live_page("workload", functions.show_all),  # Bookmarks use this address.
    _post_page("logout", login_page.log_out),
    _live_page("problems", problems.show),
    _post_page("problems/{problem}/ignore", problems.ignore),
    _post_page("problems/{problem}/notice", problems.unignore),
    _live_page("jobs", jobs.show),
    _get_page("jobs/all/export", jobs_export.export),
    _get_page("jobs/all/suggest", jobs_export.suggest),
    _get_page("jobs/selected", jobs_bulk.preview_selected),
    _get_page("jobs/all", jobs_bulk.preview_all),
    _post_page("jobs/all", jobs_bulk.apply_to_all),
    _live_page("jobs/{job_id}", job.show),
    _post_page("jobs/{job_id}/cancel", job.cancel),
    _post_page("jobs/{job_id}/retry", job.retry),
    _post_page("jobs/{job_id}/run", job.run_now),
    _post_page("jobs/{job_id}/rerun", job.rerun),
    _get_page("jobs/{job_id}/change", job.edit),
    _post_page("jobs/{job_id}/change", job.submit_edited),
    _live_page("jobs/{job_id}/compare", job_runs.compare),
    _post_page("jobs/{job_id}/signal", job.signal),
    _live_page("jobs/{job_id}/log", job_log.show),
    _get_page("jobs/{job_id}/log/lines", job_log.lines),
    _get_page("jobs/{job_id}/log/download", job_log.download),
    _get_page("blobs/{digest}", job.download),
    _live_page("batches", batches.show_all),
    _live_page("batches/{batch_id}", batches.show),
    _post_page("batches/{batch_id}/cancel", batches.cancel),
    _live_page("queues", queues.show),
    _post_page("queues/{queue}/pause", queues.pause),
    _post_page("queues/{queue}/resume", queues.resume),
    _post_page("paused-functions", queues.pause_function),
    _post_page("paused-functions/resume", queues.resume_function),
    _post_page("queues/{queue}/limit", queues.set_queue_limit),
    _live_page("limits/{limit}", limits.show),
    _post_page("limits", limits.set_limit),
    _post_page("limits/{limit}/remove", limits.remove_limit),
    _live_page("schedules", schedules.show),
    _post_page("schedules", schedule.create),
    _live_page("schedules/{schedule}", schedule.show),
    _post_page("schedules/{schedule}/change", schedule.update),
    _post_page("schedules/{schedule}/remove", schedule.remove),
    _post_page("schedules/{schedule}/pause", schedules.pause),
    _post_page("schedules/{schedule}/resume", schedules.resume),
    _post_page("schedules/{schedule}/run", schedules.run),
    _live_page("functions", functions.show_all),
    _live_page("triggers", triggers.show_all),
    _post_page("triggers", triggers.create),
    _live_page("triggers/{trigger}", triggers.show),
    _post_page("triggers/{trigger}/secret", triggers.rotate),
    _post_page("triggers/{trigger}/pause", triggers.pause),
    _post_page("triggers/{trigger}/resume", triggers.resume),
    _post_page("triggers/{trigger}/remove", triggers.remove),
    _live_page("sandboxes", sandboxes.show_all, SANDBOX_POLL_SECONDS),
    _live_page("sandboxes/{sandbox}", sandboxes.show, SANDBOX_POLL_SECONDS),
    _live_page("sandboxes/{sandbox}/programs/{program}", sandboxes.show_program, SANDBOX_POLL_SECONDS),
    _get_page("sandboxes/{sandbox}/programs/{program}/more", sandboxes.poll_output),
    _get_page("sandboxes/{sandbox}/programs/{program}/values/{value}", notebook.show_value),
    _get_page("sandboxes/{sandbox}/files", sandbox_files.show),
    _get_page("sandboxes/{sandbox}/file", sandbox_files.download),
    _post_page("sandboxes/{sandbox}/pause", sandboxes.pause),
    _post_page("sandboxes/{sandbox}/resume", sandbox_files.resume),
    _post_page("sandboxes/{sandbox}/rollback", sandboxes.roll_back),
    _post_page("sandboxes/{sandbox}/stop", sandboxes.stop),
    _live_page("workers", workers.show),
    _post_page("workers/{session}/cordon", workers.cordon),
    _post_page("workers/{session}/uncordon", workers.uncordon),
    _post_page("workers/{session}/drain", workers.drain),
    _live_page("events", events.show),
    _live_page("cluster", cluster.show),
    _post_page("cluster/tokens", cluster.create_join_token),
    _live_page("settings", settings.show),
    _live_page("audit", audit.show),
    _live_page("namespaces", namespaces.show),
    _live_page("members", members.show),
    _post_page("members", members.add),
    _post_page("members/remove", members.remove),
    _post_page("people/{person}", members.set_person),
    _get_page("confirm", confirm.show),
    _post_page("confirm", confirm.confirm),
    _post_page("confirm/refuse", confirm.deny),
    _post_page("tokens", tokens.create),
    _post_page("tokens/{token_id}/revoke", tokens.revoke),
    _post_page("webhooks", webhooks.add),
    _post_page("webhooks/{webhook}/test", webhooks.test),
    _post_page("webhooks/{webhook}/resume", webhooks.resume),
    _post_page("webhooks/{webhook}/remove", webhooks.remove),
    _post_page("secrets", secrets.put),
    _post_page("secrets/{secret}/remove", secrets.remove),
)
