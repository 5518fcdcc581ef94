"""Find the waiting syncs and queued sandboxes that a change concerns, with a few reads for all of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from blixard.core.services.core import Core
from blixard.core.services.dispatch.claims import LANES_PER_PAGE, ClaimPlanner
from blixard.core.services.dispatch.session_cache import SessionCache
from blixard.core.storage.repositories.leases import Pick
from blixard.core.storage.repositories.placement import Lane
from blixard.domain.lease import SyncRequest

RECALL_SECONDS = 60.0
"""How long after a queue is paused its unstarted jobs are recalled from workers.

Workers prefetch only half a second of work; the margin allows for clock skew between nodes.
"""


class WaitingSync(NamedTuple):
    request: SyncRequest
    cache: SessionCache
    next_at: int | None
    """When the call plans its next claim even without a change."""


class QueuedRun(NamedTuple):
    """A sandbox that waits for the lease of its job. ``version`` is that of its row."""

    sandbox: str
    version: int
    next_at: int | None


async def find_concerned(core: Core, planner: ClaimPlanner, syncs: Sequence[WaitingSync]) -> set[int]:
    """Return the indexes of the syncs that may have a claimable job, a cancellation, a recall or a drain."""
    since = core.clock.now() - int(RECALL_SECONDS * 1e6)
    found = await core.repositories.sessions.find_interrupted([sync.request.session for sync in syncs], since)
    due = await core.placement.list_due_lanes()
    if not due:
        return found
    matches = [planner.match_lanes(sync.cache.namespace, sync.cache.session.offer, sync.request) for sync in syncs]
    wanted = frozenset[int]().union(*matches)
    openings = await _find_openings(core, planner, [lane for lane, _ in due if lane.id in wanted])
    return found | {index for index, sync in enumerate(syncs) if _opens_before(openings, matches[index], sync.next_at)}


async def find_concerned_runs(core: Core, planner: ClaimPlanner, runs: Sequence[QueuedRun]) -> list[int]:
    """Return the indexes of the runs whose sandbox or job has changed, or whose job may be claimable."""
    lanes = await core.repositories.sandboxes.find_queued_lanes([(run.sandbox, run.version) for run in runs])
    wanted = set(lanes.values())
    due = await core.placement.list_due_lanes()
    openings = await _find_openings(core, planner, [lane for lane, _ in due if lane.id in wanted])
    return [
        index
        for index, run in enumerate(runs)
        if index not in lanes or _opens_before(openings, [lanes[index]], run.next_at)
    ]


def _opens_before(openings: Mapping[int, int], lanes: Collection[int], next_at: int | None) -> bool:
    return any(next_at is None or openings[lane] < next_at for lane in openings.keys() & lanes)


async def _find_openings(core: Core, planner: ClaimPlanner, lanes: Sequence[Lane]) -> dict[int, int]:
    """Map due lanes to the earliest time at which any worker could claim from them, where 0 means now.

    A lane that waits for a place in a limit or a quota is left out, because only a change can open it.
    """
    by_namespace: dict[str, list[Lane]] = {}
    for lane in lanes:
        by_namespace.setdefault(lane.needs.namespace, []).append(lane)
    within_quota: list[Lane] = []
    for namespace, group in by_namespace.items():
        within_quota += await planner.filter_by_quota(namespace, group)
    openings = {lane.id: 0 for lane in within_quota if lane.is_plain}
    sticky = {lane.id for lane in within_quota if lane.needs.sticky}  # These open earlier for one worker.
    picks = [Pick(lane.id, 1, is_sized=lane.needs.is_sized) for lane in within_quota if not lane.is_plain]
    for start in range(0, len(picks), LANES_PER_PAGE):
        page = picks[start : start + LANES_PER_PAGE]
        for state in await core.repositories.leases.find_lane_states("", page, 1, core.clock.now()):
            if state.rank is not None:
                openings[state.lane] = 0
            elif state.next_at is not None:
                openings[state.lane] = 0 if state.lane in sticky else state.next_at
    return openings
