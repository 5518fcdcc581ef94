"""Bulk operations on a control plane, with the client's loop over their steps."""

import functools

from blixard.client.jobs import _run_steps
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.jobs import JobFilter
from tests.conformance.services.worker import NAMESPACE


async def run_bulk(plane, action, where=None, *, namespace=NAMESPACE, **options):
    """Return the totals of all steps. ``where`` is a filter, or a dictionary of its fields."""
    serve = plane.bulk.manage if action in {"move", "delete"} else plane.bulk.step
    where = where if isinstance(where, JobFilter) else JobFilter(**where or {})
    request = BulkRequest(action=BulkAction(action), where=where, everything=True, **options)
    return await _run_steps(functools.partial(serve, namespace), request, None, None)
