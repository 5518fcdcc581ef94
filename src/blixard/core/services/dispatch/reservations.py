"""Hold back a worker's small jobs until a large one fits, so that they do not overtake it forever."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.services.core import Core
from blixard.core.storage.repositories.leases import Pick
from blixard.core.storage.repositories.placement import Lane
from blixard.core.storage.repositories.reservations import DueJob, Reservation, SizedLease
from blixard.domain.job_limits import PRIORITY_SECONDS
from blixard.domain.lease import SyncRequest
from blixard.domain.quota import Use, find_exceeded, job_usage
from blixard.domain.rules.batch import is_batch_id
from blixard.domain.rules.placement import FreeCapacity, PlacementClass
from blixard.domain.state_machine import JobState

RANK_PER_PRIORITY = PRIORITY_SECONDS * 1_000_000
"""One level of priority as a difference in rank. A job may overtake a larger one that is at most this far ahead."""
RESERVATION_LENGTH = 300_000_000
"""Microseconds after which a reservation lapses."""
RECHECK_INTERVAL = 1_000_000
"""Microseconds between the plans of a worker that holds jobs back. Neither a lapse nor a new wait changes the store."""
MAX_SEARCHED_BATCHES = 10
JOBS_PER_BATCH = 20


def must_yield(needs: PlacementClass, rank: int, large: PlacementClass, large_rank: int) -> bool:
    """Return whether a job ranks far behind a large one, and would take CPUs or memory that the large one needs."""
    competes = (needs.cpus and large.cpus) or (needs.memory_mb and large.memory_mb)
    return bool(competes) and rank > large_rank + RANK_PER_PRIORITY


class ReservationService:
    def __init__(self, core: Core) -> None:
        self._reservations = core.repositories.reservations
        self._leases = core.repositories.leases
        self._batches = core.repositories.batches
        self._quotas = core.repositories.quotas
        self._placement = core.placement
        self._unsized_mb = core.config.unsized_mb
        self._waiters = core.waiters
        self._clock = core.clock

    async def hold_back(
        self, request: SyncRequest, fitting: Sequence[Lane], too_large: Sequence[Lane], ranks: Mapping[int, int]
    ) -> dict[int, int | None]:
        """Reserve for a job of ``too_large``, and return the lanes of ``fitting`` that must yield to it.

        Each lane maps to the sequence number of a job that may start anyway, if it has one. All lanes belong to one
        namespace, and one of ``fitting`` is sized.
        """
        sized = [lane for lane in fitting if lane.needs.is_sized]
        keyed = [lane.id for lane in (*sized, *too_large) if lane.has_keys]
        ranks = {**ranks, **await self._rank_claimable(request.session, keyed)}
        last_rank = max(ranks[lane.id] for lane in sized)
        overtaken = {lane.id: lane.needs for lane in too_large if last_rank > ranks[lane.id] + RANK_PER_PRIORITY}
        namespace = fitting[0].needs.namespace
        large = await self._reserve(request, namespace, overtaken) if overtaken else None
        if large is None:
            return {}
        awaited = await self._list_awaited(namespace)
        needed = await self._reservations.list_needed(request.session, namespace, awaited)
        exempt = {job.lane: job.seq for job in needed}
        return {
            lane.id: exempt.get(lane.id)
            for lane in sized
            if must_yield(lane.needs, ranks[lane.id], overtaken[large.lane], large.rank)
        }

    async def _rank_claimable(self, session: str, lanes: Sequence[int]) -> dict[int, int]:
        """Map each lane whose limits allow a claim to the place of its next claimable class in the claim order."""
        picks = [Pick(lane, 1, is_sized=True) for lane in lanes]
        states = await self._leases.find_lane_states(session, picks, 1, self._clock.now()) if picks else []
        return {state.lane: state.rank for state in states if state.rank is not None}

    async def _list_awaited(self, namespace: str) -> list[str]:
        """Return the ids that running jobs wait for, with the next pending jobs of each batch among them."""
        ids = self._waiters.list_awaited(namespace)
        batches = list(filter(is_batch_id, ids))
        for batch in batches[:MAX_SEARCHED_BATCHES]:
            ids += await self._batches.list_ids(namespace, batch, [JobState.PENDING], after="", limit=JOBS_PER_BATCH)
        return ids

    async def _reserve(
        self, request: SyncRequest, namespace: str, lanes: Mapping[int, PlacementClass]
    ) -> DueJob | None:
        """Update the worker's reservation, and return the job that it is for."""
        session = request.session
        now = self._clock.now()
        since = now - RESERVATION_LENGTH
        # The outcomes in this request are not stored yet, but its free capacity already counts them.
        finished = {item.ref.job_id for item in request.finished if item.ref.namespace == namespace}
        leases = await self._reservations.list_sized_leases(session, namespace)
        running = [lease for lease in leases if lease.id not in finished]
        stored = await self._reservations.find(session, namespace)
        reservation = _apply_lapse(stored, running, now)

        capacity = _add_capacity(request, [lease for lease in running if lease.id not in reservation.outlasting])
        fitting = {lane: needs for lane, needs in lanes.items() if capacity.count_fitting(needs)}
        ending = [lease for lease in leases if lease.id not in reservation.outlasting]
        within_quota = await self._list_within_quota(namespace, fitting, ending)
        within_limits = await self._rank_claimable(session, within_quota)
        large = await self._reservations.find_job_to_reserve(session, within_limits, since) if within_limits else None

        if large is None:
            reservation = msgspec.structs.replace(reservation, job=None)
        else:
            reservation = msgspec.structs.replace(
                reservation, job=large.seq, reserved_at=reservation.reserved_at or now
            )
        is_stored = reservation == stored or await self._reservations.put(session, namespace, reservation, since)
        return large if is_stored else None

    async def _list_within_quota(
        self, namespace: str, lanes: Mapping[int, PlacementClass], ending: Sequence[SizedLease]
    ) -> list[int]:
        """Return the lanes whose next job fits in the namespace's quota once the leases in ``ending`` have ended."""
        has_quota = self._placement.has_quota(namespace)
        states = await self._quotas.list_states(self._unsized_mb, namespace) if has_quota else []
        if not states:
            return list(lanes)
        (state,) = states
        freed = [job_usage(lease.cpus, lease.memory_mb, self._unsized_mb) for lease in ending]
        used = Use(
            cpus=state.used.cpus - sum(usage.cpus for usage in freed),
            memory_mb=state.used.memory_mb - sum(usage.memory_mb for usage in freed),
            running=state.used.running - len(freed),
        )
        return [
            lane
            for lane, needs in lanes.items()
            if not find_exceeded(state.quota, used, job_usage(needs.cpus, needs.memory_mb, self._unsized_mb))
        ]


def _apply_lapse(reservation: Reservation, running: Sequence[SizedLease], now: int) -> Reservation:
    """End a reservation that is too old, and forget an earlier lapse once one of the jobs that caused it has ended."""
    start = reservation.reserved_at
    if start is not None and abs(now - start) >= RESERVATION_LENGTH:  # The clock may have been set back.
        return Reservation(outlasting=tuple(lease.id for lease in running if lease.claimed_at <= start))
    if {lease.id for lease in running}.issuperset(reservation.outlasting):
        return reservation
    return msgspec.structs.replace(reservation, outlasting=())


def _add_capacity(request: SyncRequest, leases: Sequence[SizedLease]) -> FreeCapacity:
    """Return the worker's free capacity after these jobs have released their CPUs and memory."""
    return FreeCapacity(
        cpus=request.free_cpus + sum(lease.cpus for lease in leases),
        memory_mb=request.free_memory_mb + sum(lease.memory_mb for lease in leases),
        resources=request.free_resources,
    )
