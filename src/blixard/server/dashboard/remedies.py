"""Explain why jobs are waiting, and offer a remedy for each reason."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from blixard.core.services.alerts import primary_reason
from blixard.domain.state_machine import WAITING
from blixard.errors import Unavailable
from blixard.protocol import routes
from blixard.protocol.jobs import BacklogReason, JobView, Reason, WhyView
from blixard.protocol.troubles import FUNCTION_PAUSED, TRIGGER_FAILURE, WEBHOOK_FAILURES, WORKER_UNHEALTHY
from blixard.server.dashboard.page_request import PageRequest, url_quote

_WORKER_REASONS = {
    "no_workers",
    "no_app_worker",
    "no_fitting_worker",
    "worker_unfit",
    "cordoned",
    "draining",
    "unhealthy",
    WORKER_UNHEALTHY,
    "no_room",
}
_OWN_REASONS = {"paused", "waits_for_signal"}
"""Their remedies act on the job or its queue, so they do not apply to a workflow that passes on a child's reason."""
_LIMIT_REASONS = {"limit_concurrency", "limit_rate"}


class Remedy(msgspec.Struct, frozen=True, kw_only=True):
    """A link, or a button if ``is_form`` is true, that helps fix a problem. ``place`` is a path below ``/ui/``."""

    label: str
    place: str
    is_form: bool = False


class ExplainedReason(msgspec.Struct, frozen=True, kw_only=True):
    """A reason why a job is waiting, with its remedy."""

    code: str
    text: str
    unblock: str
    remedy: Remedy | None


async def explain(request: PageRequest, job: JobView) -> list[ExplainedReason]:
    """Return every reason why a job is not running."""
    return _attach_remedies(request, job, await request.call(routes.WHY, job_id=job.id))


def _attach_remedies(request: PageRequest, job: JobView, why: WhyView) -> list[ExplainedReason]:
    reasons = [
        ExplainedReason(
            code=reason.code,
            text=reason.text,
            unblock=reason.unblock,
            remedy=None
            if job.waits_for and reason.code in _OWN_REASONS
            else find_remedy(request, reason.code, queue=job.queue, job=job.id),
        )
        for reason in why.reasons
    ]
    return reasons or [ExplainedReason(code="", text=why.summary, unblock="", remedy=None)]


async def explain_waiting(request: PageRequest, jobs: Iterable[JobView]) -> dict[str, ExplainedReason]:
    """Map the id of each waiting job to the main reason why it is waiting."""
    request.require(routes.WHY)
    waiting = {job.id: job for job in jobs if job.state in WAITING}
    try:
        whys = (
            await request.context.plane.queries.explain_many(request.access.namespace, list(waiting)) if waiting else {}
        )
    except Unavailable:  # without a leader, show the list without reasons
        return {}
    return {
        job_id: _attach_remedies(request, waiting[job_id], _shorten(why))[0]
        for job_id, why in whys.items()
        if why.state in WAITING  # skip jobs that have started since the list was read
    }


def _shorten(why: WhyView) -> WhyView:
    return msgspec.structs.replace(
        why, reasons=[_strip_queue_position(primary_reason(why.reasons))] if why.reasons else []
    )


def _strip_queue_position(reason: Reason) -> Reason:
    """Omit the queue position, which was computed for only one of several similar jobs.

    An explanation of why all slots are busy applies to every job, so it is kept.
    """
    if not isinstance(reason, BacklogReason):
        return reason
    return msgspec.structs.replace(reason, text="other jobs with the same requirements are ahead of it")


def find_remedy(request: PageRequest, code: str, *, queue: str = "", job: str = "") -> Remedy | None:
    """Return the remedy for a wait reason or alert code, if there is one."""
    if code == "paused" and request.can(routes.RESUME_QUEUE):
        return Remedy(label="Resume queue", place=f"queues/{url_quote(queue)}/resume", is_form=True)
    if code == "waits_for_signal" and request.can(routes.SIGNAL):
        return Remedy(label="Send signal", place=f"jobs/{job}#signal")
    if code in _LIMIT_REASONS or code == "paused":
        return Remedy(label="See limits", place="queues")
    if code == FUNCTION_PAUSED:
        return Remedy(label="See paused functions", place="functions#paused-title")
    if code in _WORKER_REASONS:
        return Remedy(label="See workers", place="workers")
    if code == "jobs_fail":
        return Remedy(label="See problems", place="problems")
    if code == "schedule_fails":
        return Remedy(label="See schedules", place="schedules")
    if code == TRIGGER_FAILURE and request.can(routes.TRIGGERS):
        return Remedy(label="See triggers", place="triggers")
    if code in WEBHOOK_FAILURES and request.can(routes.WEBHOOKS):
        return Remedy(label="See webhooks", place="settings#webhooks-title")
    return None
