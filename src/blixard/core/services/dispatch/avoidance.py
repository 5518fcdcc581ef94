"""Steer jobs away from the workers that have just failed them, because the fault may be the host's.

A job that will run again moves to a copy of its placement class that names a *key*: its function, or the granted paths
that its worker refused. The store counts each worker's recent failures by key, and the planner withholds such a lane
from a worker while another one is more promising. Other lanes, and the claim statements, are unaffected.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.services.core import Core
from blixard.core.storage.repositories.avoidance import FailingLease, WorkerFailures, Write
from blixard.core.storage.repositories.placement import Lane
from blixard.domain.job_limits import PREFER_SECONDS
from blixard.domain.lease import AttemptRef, FinishedAttempt
from blixard.domain.outcome import DOWNLOAD_FAILED, GRANT_REFUSALS, Outcome, OutcomeKind
from blixard.domain.rules.placement import PlacementClass, list_mismatches
from blixard.domain.spec import JobSpec
from blixard.domain.worker import WorkerOffer, WorkerSession

FAILURE_WINDOW = 600_000_000
"""Microseconds for which a worker's failures are remembered. It exceeds the default maximum delay of a retry."""
REFUSAL_WINDOW = 60_000_000
"""Microseconds after which a worker tries the grants that it refused again."""
MAX_RESERVED_SECONDS = 30.0
"""A retry waits for another worker for ``PREFER_SECONDS`` per recent failure, but for no longer than this."""
DEADLINE_PARTS = 10
"""A retry also waits for at most one of this many parts of the time until its deadline."""
_GRANTS = "grants:"
_FUNCTION = "function:"
_FAILURES = frozenset({OutcomeKind.FAILED, OutcomeKind.TIMED_OUT, OutcomeKind.LOST})


class AvoidanceService:
    def __init__(self, core: Core) -> None:
        self._avoidance = core.repositories.avoidance
        self._sessions = core.repositories.sessions
        self._placement = core.placement
        self._clock = core.clock

    async def divert(self, session: str, finished: list[FinishedAttempt]) -> list[FinishedAttempt]:
        """Steer the jobs that will run again to other workers. Call before storing the returned outcomes.

        A refused grant becomes a release while an eligible worker has not tried the job.
        """
        outcomes = {item.ref: item.outcome for item in finished if _may_depend_on_host(item.outcome)}
        if not outcomes:
            return finished
        held = await self._avoidance.find_leases(session, list(outcomes))
        leases = [lease for lease in held if _may_run_again(lease, outcomes[lease.ref])]
        workers = {name: await self._sessions.list_live(name) for name in {lease.ref.namespace for lease in leases}}
        leases = [lease for lease in leases if len(workers[lease.ref.namespace]) > 1]
        specs = await self._placement.get_specs(lease.spec_id for lease in leases)
        groups: dict[tuple[int, str], list[FailingLease]] = defaultdict(list)
        for lease in leases:
            key = _make_key(lease.ref.namespace, specs[lease.spec_id], outcomes[lease.ref])
            groups[lease.class_id, key].append(lease)
        writes: list[Write] = []
        released: set[AttemptRef] = set()
        for (class_id, key), group in groups.items():
            needs = await self._placement.find_class(class_id)
            others = [] if needs is None else _list_alternatives(needs, workers[needs.namespace], session)
            if needs is None or not others:
                continue
            if key.startswith(_GRANTS):
                moving = await self._filter_untried(key, group, others)
                released.update(lease.ref for lease in moving)
                if moving:  # Refusals from before a job was due must not keep it from a worker.
                    writes.append(self._avoidance.build_reset(key, max(lease.run_at for lease in moving)))
            elif needs.sticky or needs.prefers:  # The job's own preference takes precedence.
                continue
            else:
                moving = group
            now = self._clock.now()
            at = max(now, *(lease.run_at for lease in group))  # The clock may have been set back.
            writes += self._avoidance.build_record(WorkerFailures(key, session, len(group), at), FAILURE_WINDOW)
            if moving and needs.avoidance_key != key:
                writes += self._avoidance.build_move(session, [lease.seq for lease in moving], class_id, key, now)
        if writes:
            await self._avoidance.commit(writes)
        return [_release(item) if item.ref in released else item for item in finished]

    async def _filter_untried(
        self, key: str, leases: Sequence[FailingLease], others: Sequence[WorkerSession]
    ) -> list[FailingLease]:
        """Return the jobs that one of ``others`` has yet to try. A recent refusal of the same paths counts as a try."""
        refusals = await self._avoidance.list_for_keys([key], self._clock.now() - REFUSAL_WINDOW)
        refused_at = {refusal.session: refusal.at for refusal in refusals}
        return [
            lease
            for lease in leases
            if any(other.id not in lease.refused_by and refused_at.get(other.id, -1) < lease.run_at for other in others)
        ]

    async def find_withheld(self, session: str, offer: WorkerOffer, lanes: Sequence[Lane]) -> dict[int, int]:
        """Return the lanes that a worker must leave to others, each with the time until which it must."""
        now = self._clock.now()
        own = {each.key: each for each in await self._avoidance.list_for_session(session, now - FAILURE_WINDOW)}
        failed = [lane for lane in lanes if lane.needs.avoidance_key in own]
        if not failed:
            return {}
        keys = {lane.needs.avoidance_key for lane in failed}
        found = await self._avoidance.list_for_keys(keys, now - FAILURE_WINDOW)
        failures = {(each.key, each.session): each for each in found}
        workers = {name: await self._sessions.list_live(name) for name in {lane.needs.namespace for lane in failed}}
        withheld = {}
        for lane in failed:
            key = lane.needs.avoidance_key
            others = _list_alternatives(lane.needs, workers[lane.needs.namespace], session)
            if key.startswith(_GRANTS):
                until = _find_refusal_end(own[key], others, failures, now)
            else:
                until = await self._find_reservation_end(lane, own[key], offer, others, failures)
            if until > now:
                withheld[lane.id] = until
        return withheld

    async def _find_reservation_end(
        self,
        lane: Lane,
        own: WorkerFailures,
        offer: WorkerOffer,
        others: Sequence[WorkerSession],
        failures: Mapping[tuple[str, str], WorkerFailures],
    ) -> int:
        """Return until when a lane's retries wait for a worker with less than half as many failures per slot."""

        def is_healthier(other: WorkerSession) -> bool:
            theirs = failures.get((own.key, other.id))
            return theirs is None or 2 * theirs.count / other.offer.slots < own.count / offer.slots

        healthier = list(filter(is_healthier, others))
        since = await self._avoidance.find_due_time(lane.id) if healthier else None
        if since is None:
            return 0
        if all(other.leased >= other.offer.slots for other in healthier):
            # Under a backlog, healthy workers are always full. Only those that keep claiming are worth waiting for.
            claimed_at = await self._avoidance.find_latest_claim([other.id for other in healthier])
            since = min(since, claimed_at or since)
        until = since + int(min(PREFER_SECONDS * own.count, MAX_RESERVED_SECONDS) * 1e6)
        urgent_at = await self._avoidance.find_urgent_time(lane.id, DEADLINE_PARTS)
        return min(until, urgent_at or until)


def _find_refusal_end(
    own: WorkerFailures, others: Sequence[WorkerSession], failures: Mapping[tuple[str, str], WorkerFailures], now: int
) -> int:
    """Return until when a worker leaves the grants that it refused to one that has not refused them."""
    refusals = [failures.get((own.key, other.id)) for other in others]
    has_untried = any(refusal is None or refusal.at < now - REFUSAL_WINDOW for refusal in refusals)
    return own.at + REFUSAL_WINDOW if has_untried else 0


def _list_alternatives(needs: PlacementClass, workers: Sequence[WorkerSession], session: str) -> list[WorkerSession]:
    return [w for w in workers if w.id != session and w.is_available and not list_mismatches(needs, w.offer)]


def _is_refusal(outcome: Outcome) -> bool:
    """Return whether the worker refused the job's grants or download. A job that started cannot pose as refused."""
    if outcome.kind is OutcomeKind.RELEASED:
        return outcome.error is not None and outcome.error.type == DOWNLOAD_FAILED
    is_unstarted = outcome.kind is OutcomeKind.FAILED and outcome.started_at is None
    return is_unstarted and outcome.error is not None and outcome.error.type in GRANT_REFUSALS


def _may_depend_on_host(outcome: Outcome) -> bool:
    """Return whether another worker might do better. A job that chose the time of its retry must not wait for one."""
    if outcome.kind not in _FAILURES:
        return _is_refusal(outcome)
    error = outcome.error
    return error is None or _is_refusal(outcome) or (error.retryable and error.retry_after is None)


def _may_run_again(lease: FailingLease, outcome: Outcome) -> bool:
    if outcome.kind is OutcomeKind.LOST:
        return lease.retries_loss
    return lease.retries_failure or _is_refusal(outcome)


def _make_key(namespace: str, spec: JobSpec, outcome: Outcome) -> str:
    if outcome.kind is OutcomeKind.RELEASED:  # A failed download follows the rules for refused grants.
        return _GRANTS + _hash(namespace, DOWNLOAD_FAILED, spec.name)
    if _is_refusal(outcome):
        return _GRANTS + _hash(namespace, spec.requirements.isolation, spec.grants)
    return _FUNCTION + _hash(namespace, spec.name)


def _hash(*parts: object) -> str:
    return hashlib.blake2s(msgspec.json.encode(parts), digest_size=8).hexdigest()


def _release(item: FinishedAttempt) -> FinishedAttempt:
    return FinishedAttempt(ref=item.ref, outcome=Outcome(kind=OutcomeKind.RELEASED, error=item.outcome.error))
