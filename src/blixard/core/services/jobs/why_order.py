"""Explain which other jobs go before a due job: similar ones, another queue's, or a large one with a reservation."""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.core.services.dispatch.reservations import RANK_PER_PRIORITY, RESERVATION_LENGTH, must_yield
from blixard.domain.job import Job
from blixard.domain.rules.placement import PlacementClass, list_mismatches
from blixard.domain.text.quantities import format_duration, plural
from blixard.domain.worker import ROTATION_LABEL, WorkerSession
from blixard.protocol.jobs import BacklogReason, Reason

MAX_COUNTED_AHEAD = 10_000
MAX_JOBS_SHOWN = 5
_LENGTH = format_duration(RESERVATION_LENGTH / 1e6)


def backlog_reason(ahead: int, online: list[WorkerSession]) -> Reason:
    slots = sum(w.offer.slots for w in online)
    many = f"{ahead:,}{' or more' if ahead >= MAX_COUNTED_AHEAD else ''} jobs with the same requirements are"
    first = "1 job with the same requirements is" if ahead == 1 else many
    return BacklogReason(
        code="queue",
        text=f"{first} ahead of it, for {plural(len(online), 'worker')} with {plural(slots, 'slot')}",
        unblock="wait, add workers or slots, or raise the job's priority",
    )


async def explain_other_queue(core: Core, job: Job, workers: list[WorkerSession]) -> list[Reason]:
    """Name the queue with the most jobs that these workers take first, if they would fill all slots again."""
    if any(ROTATION_LABEL in worker.offer.labels for worker in workers):
        return []
    lanes = [
        lane.id
        for lane, _ in await core.placement.list_due_lanes()
        if lane.needs.namespace == job.namespace
        and lane.needs.queue != job.spec.queue
        and not lane.needs.is_limited
        and not any(list_mismatches(lane.needs, worker.offer) for worker in workers)
    ]
    counts = await core.repositories.placement.count_ahead(lanes, _get_rank(job), MAX_COUNTED_AHEAD) if lanes else {}
    total = sum(counts.values())
    if total < sum(worker.offer.slots for worker in workers):
        return []
    queue = max(counts, key=counts.__getitem__)
    at_least = "at least " if total >= MAX_COUNTED_AHEAD else ""
    text = f"its workers also serve queue {queue!r}, which has {at_least}{plural(counts[queue], 'job')} ahead of it"
    unblock = (
        f"keep slots free with `blixard queue set {queue} --concurrency N`, or start a worker with "
        f"`--queue {job.spec.queue}`"
    )
    return [Reason(code="queue", text=text, unblock=unblock)]


async def explain_reservations(
    core: Core, job: Job, needs: PlacementClass, workers: list[WorkerSession]
) -> tuple[list[Reason], set[str]]:
    """Explain a reservation on one of these workers that is for the job, holds it back, or has lapsed.

    Also return the ids of the workers that hold the job back, and whose capacity therefore does not matter.
    """
    if not needs.is_sized:
        return [], set()
    reservations = core.repositories.reservations
    names = {worker.id: worker.name for worker in workers}
    reserved = await reservations.list_reserved(list(names), job.namespace, core.clock.now() - RESERVATION_LENGTH)
    ahead = []
    for large in reserved:
        large_needs = await core.placement.find_class(large.class_id)
        if large_needs is not None and must_yield(needs, _get_rank(job), large_needs, large.rank):
            ahead.append(large)
    if own := [large for large in reserved if large.id == job.id]:
        text = f"{names[own[0].session]} is holding back smaller jobs until it fits, for up to {_LENGTH}"
        unblock = "wait for that worker's jobs to finish, or add a worker"
    elif ahead:
        text = f"{names[ahead[0].session]} is reserving CPUs and memory for job {ahead[0].id}, which is ahead of it"
        unblock = f"wait until that job starts or the reservation lapses after {_LENGTH}, or add a worker"
    elif outlasting := await reservations.list_outlasting(list(names), job.namespace, MAX_JOBS_SHOWN):
        text = f"smaller jobs may overtake it, because a reservation lapsed while waiting for {', '.join(outlasting)}"
        unblock = "wait for one to finish, cancel one, or add a worker"
    else:
        return [], set()
    return [Reason(code="no_room", text=text, unblock=unblock)], {large.session for large in ahead}


def _get_rank(job: Job) -> int:
    return job.metadata.run_at - job.priority * RANK_PER_PRIORITY
