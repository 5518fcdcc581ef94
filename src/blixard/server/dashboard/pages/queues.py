"""Queues with their waiting jobs, limits, and paused functions."""

from __future__ import annotations

from blixard.core.services.jobs.backlog import DUE, NOT_DUE
from blixard.domain.backlog import Cause
from blixard.domain.job_limits import LimitRule, WhenOver
from blixard.domain.quota import format_amount, iter_limits
from blixard.domain.rules.limits import MAX_CONCURRENCY
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.server.api.http.response import Response
from blixard.server.dashboard.filters import own_burst
from blixard.server.dashboard.forms.versions import UNCHANGED, check_version
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote

ROWS = 50


async def show(request: PageRequest) -> Response:
    """Show the queues sorted by name, so that rows do not move while the page is open."""
    limits = await request.call(routes.LIMITS)
    paused = await request.call(routes.PAUSED_FUNCTIONS)
    name, after = get_first(request.query, "name").strip(), get_first(request.query, "after")
    path = f"queues?name={url_quote(name)}"
    found = await request.call(routes.QUEUES, query=routes.QueuesQuery(after=after, contains=name, limit=ROWS + 1))
    visible = found[:ROWS]
    backlog = await request.read_backlog()
    quotas = [each for each in await request.call(routes.QUOTAS) if each.namespace == request.access.namespace]
    return request.render(
        "queues.html",
        quota=[
            (name, getattr(each.used, name), maximum) for each in quotas for name, maximum in iter_limits(each.quota)
        ],
        say_amount=format_amount,
        queues=visible,
        is_long=bool(name or after) or len(found) > ROWS,
        is_first=not after,
        name=name,
        next_page=f"{path}&after={url_quote(visible[-1].name)}" if len(found) > ROWS else "",
        pulse=await request.context.plane.history.sparklines(
            request.access.namespace, [queue.name for queue in visible]
        ),
        limits=[limit for limit in limits if limit.queue is None],
        paused=paused,
        held=backlog.count_held(),
        held_by_queue=backlog.count_by_queue(Cause.HELD),
        due=backlog.count_by_queue(*DUE),
        not_due=backlog.count_by_queue(*NOT_DUE),
        may_change=request.can(routes.PAUSE_QUEUE),
    )


async def pause(request: PageRequest) -> Response:
    queue = await request.call(routes.PAUSE_QUEUE, queue=request.parameters["queue"])
    return request.redirect_back(
        "queues", f"Queue {queue.name!r} paused. Running jobs continue, but no new jobs start."
    )


async def resume(request: PageRequest) -> Response:
    queue = await request.call(routes.RESUME_QUEUE, queue=request.parameters["queue"])
    return request.redirect_back("queues", f"Queue {queue.name!r} resumed.")


async def pause_function(request: PageRequest) -> Response:
    name = get_first(await request.form(), "name").strip()
    view = await request.call(routes.PAUSE_FUNCTION, routes.FunctionName(name=name))
    message = f"Function {name!r} paused. Running jobs continue, but no new jobs start."
    return request.redirect_back("queues", " ".join([message, *view.describe_other_names()]))


async def resume_function(request: PageRequest) -> Response:
    name = get_first(await request.form(), "name")
    await request.call(routes.RESUME_FUNCTION, routes.FunctionName(name=name))
    return request.redirect_back("queues", f"Function {name!r} resumed.")


async def set_queue_limit(request: PageRequest) -> Response:
    """Set a queue's limit, or remove it if the form is empty."""
    fields, queue = await request.form(), request.parameters["queue"]
    # Of the names after its prefix that contain it, the queue's own comes first or nearly so.
    candidates = await request.call(routes.QUEUES, query=routes.QueuesQuery(after=queue[:-1], contains=queue))
    current = next((each.limit for each in candidates if each.name == queue), None)
    check_version(fields, current, "the queue's limit")
    rule = read_rule(fields, current or LimitRule())
    if rule == (current or LimitRule()):
        request.require(routes.SET_QUEUE_LIMIT)
        return request.redirect_back("queues", UNCHANGED)
    if rule == LimitRule():
        await request.call(routes.REMOVE_QUEUE_LIMIT, queue=queue)
        return request.redirect_back("queues", f"The queue {queue!r} no longer has a limit.")
    await request.call(routes.SET_QUEUE_LIMIT, rule, queue=queue)
    return request.redirect_back("queues", f"Limit set on queue {queue!r}.")


def read_rule(fields: dict[str, list[str]], old: LimitRule) -> LimitRule:
    """Return ``old`` with the edited fields. Its other settings stay as long as they have something to apply to."""
    concurrency = get_first(fields, "concurrency", str(old.concurrency or "")).strip()
    if concurrency and not (concurrency.isascii() and concurrency.isdecimal() and len(concurrency) < 10):
        message = f"concurrency must be an integer between 1 and {MAX_CONCURRENCY}, got {concurrency[:40]!r}"
        raise InvalidRequest(message, field="concurrency")
    rate = get_first(fields, "rate", old.rate or "").strip()
    return LimitRule(
        concurrency=int(concurrency) if concurrency else None,
        rate=rate or None,
        burst=old.burst if rate == old.rate else own_burst(old) if rate else None,
        when_over=old.when_over if concurrency else WhenOver.QUEUE,
    )
