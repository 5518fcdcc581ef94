"""Batches: their progress and their jobs."""

from __future__ import annotations

import msgspec

from blixard.core.services.jobs.listings import MAX_SCANNED
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import plural
from blixard.protocol import routes
from blixard.protocol.jobs import ResultsQuery
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first, parse_time_field, url_quote

NEWEST = 50
ROWS = 50


async def show_all(request: PageRequest) -> Response:
    request.require(routes.BATCH)
    text = get_first(request.query, "before")
    found = await request.context.plane.queries.batches(
        request.access.namespace, limit=NEWEST, before=parse_time_field(request.query, "before")
    )
    return request.render(
        "batches.html",
        batches=found,
        older=f"batches?before={url_quote(found[-1].created_at.isoformat())}" if len(found) == NEWEST else "",
        is_first=not text,
    )


async def show(request: PageRequest) -> Response:
    batch = await request.call(routes.BATCH, batch_id=request.parameters["batch_id"])
    # In a large batch, the index of failures finds them sooner than that of the batch.
    since = batch.created_at if batch.total > MAX_SCANNED else None
    where = routes.JobFilter(batch=batch.id, states=(JobState.FAILED,), ended_since=since)
    results = await request.call(routes.BATCH_RESULTS, query=ResultsQuery(limit=ROWS), batch_id=batch.id)
    return request.render(
        "batch.html",
        batch=batch,
        failed=await request.sample_jobs(where, ROWS) if batch.counts.get(JobState.FAILED) else [],
        results=sorted(
            (each for each in results.results if each.result_blob or _has_value(each.result)),
            key=lambda each: each.index or 0,
        ),
        has_more_results=len(results.results) < sum(n for state, n in batch.counts.items() if state.is_terminal),
        may_cancel=request.can(routes.CANCEL_BATCH) and not batch.done,
        may_go_on=request.can(routes.BULK) and batch.counts.get(JobState.CANCELLED, 0) > 0,
        may_retry=request.can(routes.BULK) and batch.counts.get(JobState.FAILED, 0) > 0,
    )


def _has_value(result: msgspec.Raw | None) -> bool:
    """Return whether a result is worth showing. Commands have none, and many functions return None."""
    return result is not None and bytes(result) != b"null"


async def cancel(request: PageRequest) -> Response:
    reply = await request.call(routes.CANCEL_BATCH, batch_id=request.parameters["batch_id"])
    return request.redirect(f"batches/{reply.id}", f"{plural(reply.cancelled, 'job')} cancelled.")
