"""Find the waiting syncs that a change concerns, with two reads for all of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from blixard.core.services.core import Core
from blixard.core.services.dispatch.claims import ClaimPlanner
from blixard.core.services.dispatch.session_cache import SessionCache
from blixard.domain.lease import SyncRequest

RECALL_SECONDS = 60.0
"""How long after a queue is paused its unstarted jobs are recalled from workers.

Workers prefetch only half a second of work; the margin allows for clock skew between nodes.
"""


class WaitingSync(NamedTuple):
    request: SyncRequest
    cache: SessionCache


async def find_concerned(core: Core, planner: ClaimPlanner, syncs: Sequence[WaitingSync]) -> set[int]:
    """Return the indexes of the syncs that match a due job, or may have a cancellation, a recall or a drain."""
    since = core.clock.now() - int(RECALL_SECONDS * 1e6)
    found = await core.repositories.sessions.find_interrupted([sync.request.session for sync in syncs], since)
    due = {lane.id for lane, _ in await core.placement.list_due_lanes()}
    for index, (request, cache) in enumerate(syncs):
        if due and not due.isdisjoint(planner.match_lanes(cache.namespace, cache.session.offer, request)):
            found.add(index)
    return found
