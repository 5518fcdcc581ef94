"""The past in numbers is what a naive count over the same jobs says, whoever counts and wherever it was interrupted."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise
from unittest.mock import AsyncMock

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.jobs.dependency_resolver import DependencyResolver
from blixard.core.services.maintenance import history_aggregator
from blixard.core.services.maintenance.history_aggregator import (
    MAX_MINUTES,
    MAX_NAMES,
    HistoryAggregator,
    HistoryAggregatorConfig,
)
from blixard.core.services.maintenance.promoter import Promoter
from blixard.core.storage.database import Statement
from blixard.core.storage.repositories.history import Counts, HistoryRepository
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Share
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.errors import ConstraintFailed
from blixard.protocol.history import HistoryPoint, HistoryRange
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.system import RemoveJobsRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, failed, make_spec, submit
from tests.seeds import seeded

SEED = 20261222


class Killed(Exception):
    """Stands for the end of the process."""


class MortalHistory(HistoryRepository):
    """Ends with the process just before it writes, or just after."""

    def __init__(self, history: HistoryRepository, *, writes: bool) -> None:
        super().__init__(history._database, history._sql)
        self._writes = writes

    async def add(self, after: int, last: int, minutes: Counts, hours: Counts) -> None:
        if self._writes:
            await super().add(after, last, minutes, hours)
        raise Killed


@pytest.fixture
def historian(plane: ControlPlane) -> HistoryAggregator:
    return plane.maintenance._aggregator


def counts(point: HistoryPoint) -> dict[str, int]:
    fields = ("submitted", "completed", "failed", "cancelled", "retried", "lost")
    return {field: n for field in fields if (n := getattr(point, field))}


async def live(plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, chance: random.Random) -> Counter[str]:
    """Let jobs of several kinds wait, run and end by chance; return how often what happened, by name, too."""
    seen: Counter[str] = Counter()
    for _ in range(40):
        name, count = chance.choice("abcd"), chance.randint(1, 5)
        spec = make_spec(name, queue=f"queue-{name}", retry=RetryPolicy(retries=0))
        ids = await submit(plane, count, spec=spec)
        seen["submitted"] += count
        clock.advance(chance.uniform(0, 30))
        if chance.random() < 0.2:
            await plane.commands.cancel_job(NAMESPACE, ids[0])
            seen["cancelled"] += 1
        claimed = await worker.claim(want=3)
        started = clock.now()
        clock.advance(chance.uniform(0, 90))
        ended = []
        for job in claimed:
            outcome = failed() if chance.random() < 0.5 else completed()
            outcome = msgspec.structs.replace(outcome, started_at=started, finished_at=clock.now())
            seen["completed" if outcome.kind is OutcomeKind.COMPLETED else "failed"] += 1
            ended.append(FinishedAttempt(ref=job.ref, outcome=outcome))
        await worker.sync(finished=ended)
    return seen


async def test_sums_are_those_of_a_naive_count(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, historian: HistoryAggregator
) -> None:
    seen = await live(plane, worker, clock, seeded(SEED))
    historian._config = HistoryAggregatorConfig(step=17)
    while (await historian.run_once())["events_counted"]:
        pass
    for over in (HistoryRange.SIX_HOURS, HistoryRange.DAY, HistoryRange.WEEK, HistoryRange.MONTH):
        view = await plane.history.history(NAMESPACE, over)
        assert counts(view.total) == dict(seen)
        assert sum((Counter(counts(point)) for point in view.points), Counter()) == seen
        assert sum(kind.failed for kind in view.failing) == seen["failed"]
        queues = [await plane.history.history(NAMESPACE, over, queue=f"queue-{name}") for name in "abcd"]
        assert sum((Counter(counts(queue.total)) for queue in queues), Counter()) == seen


async def test_many_queues_are_counted_and_pruned_in_small_commits(plane, clock, historian, monkeypatch):
    monkeypatch.setattr(history_aggregator, "MAX_GROUPS", 4)
    monkeypatch.setattr(history_aggregator, "MAX_PRUNED_ROWS", 2)
    add = AsyncMock(wraps=historian._history.add)
    monkeypatch.setattr(historian._history, "add", add)
    for number in range(16):
        await submit(plane, 3, spec=make_spec(queue=f"q{number}"))
    assert await historian.run_once() == {"events_counted": 48}
    assert add.await_count == 4
    assert counts((await plane.history.history(NAMESPACE, HistoryRange.DAY)).total) == {"submitted": 48}
    clock.advance(2 * historian._config.hours_retention)
    assert await historian.prune() == {"history": 3 * 33}


async def test_tenants_share_one_commit(plane, historian, monkeypatch):
    monkeypatch.setattr(history_aggregator, "MAX_GROUPS", 4)
    add = AsyncMock(wraps=historian._history.add)
    monkeypatch.setattr(historian._history, "add", add)
    for number in range(16):
        await submit(plane, 3, spec=make_spec(share=Share(f"tenant-{number}")))
    assert await historian.run_once() == {"events_counted": 48}
    assert add.await_count == 1
    assert counts((await plane.history.history(NAMESPACE, HistoryRange.DAY)).total) == {"submitted": 48}


@pytest.mark.parametrize("writes", [False, True])
async def test_a_count_that_was_killed_is_neither_lost_nor_repeated(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, historian: HistoryAggregator, *, writes: bool
) -> None:
    seen = await live(plane, worker, clock, seeded(SEED))
    config = HistoryAggregatorConfig(step=50)
    mortal = HistoryAggregator(MortalHistory(historian._history, writes=writes), clock, config)
    deaths = 0
    while True:
        try:
            await mortal.run_once()
            break
        except Killed:
            deaths += 1
            assert await HistoryAggregator(
                historian._history, clock, HistoryAggregatorConfig(step=50, max_steps=1)
            ).run_once()
    assert deaths > 2
    assert counts((await plane.history.history(NAMESPACE, HistoryRange.DAY)).total) == dict(seen)


async def test_a_deposed_leader_counts_nothing_twice(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, historian: HistoryAggregator
) -> None:
    """It has read the place, stands still, and goes on after the new leader has counted."""
    seen = await live(plane, worker, clock, seeded(SEED))
    after, last = await historian._history.get_positions()
    await historian.run_once()
    with pytest.raises(ConstraintFailed):
        await historian._count(after, last)
    assert await historian.run_once() == {"events_counted": 0}
    assert counts((await plane.history.history(NAMESPACE, HistoryRange.DAY)).total) == dict(seen)


async def test_jobs_that_were_removed_before_they_were_counted_count(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, historian: HistoryAggregator
) -> None:
    await submit(plane, 3)
    await worker.finish(await worker.claim_one())
    clock.advance(8 * 24 * 3600)
    assert (await plane.maintenance._pruner.run_once())["jobs"] == 1
    await historian.run_once()
    view = await plane.history.history(NAMESPACE, HistoryRange.MONTH)
    assert counts(view.total) == {"submitted": 3, "completed": 1}


async def test_numeric_namespace_is_not_a_spec(plane, historian):
    await submit(plane)  # This job keeps spec 1 stored.
    await plane.namespaces.add(NAMESPACE, "1")
    request = SubmitRequest(spec=make_spec(requirements=JobRequirements()), jobs=[NewJob()])
    reply = await plane.submissions.submit("1", request)
    await plane.commands.cancel_job("1", reply.ids[0])
    await plane.removal.remove("1", RemoveJobsRequest(ids=reply.ids))
    await historian.run_once()
    assert counts((await plane.history.history("1", HistoryRange.MONTH)).total) == {"submitted": 1, "cancelled": 1}
    assert counts((await plane.history.history(NAMESPACE, HistoryRange.MONTH)).total) == {"submitted": 1}


async def test_times_are_those_of_last_attempts(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, historian: HistoryAggregator
) -> None:
    """A job waits from when it was due: not while its parent runs, nor through the pause before a retry."""
    first, second = make_spec("first", retry=RetryPolicy(retries=1, delay=100, jitter=0)), make_spec("second")
    parent = (await submit(plane, spec=first))[0]
    await submit(plane, spec=second, after=[{"job": parent}])

    async def run(waits: float, takes: float, outcome: Outcome) -> None:
        clock.advance(waits)
        await plane.maintenance.find(Promoter).run_once()
        ref, started = await worker.claim_one(), clock.now()
        clock.advance(takes)
        await worker.finish(ref, msgspec.structs.replace(outcome, started_at=started, finished_at=clock.now()))
        await plane.maintenance.find(DependencyResolver).run_once()

    await run(7, 50, failed())
    await run(102, 20, completed())
    await run(2, 20, completed())
    await historian.run_once()
    total = (await plane.history.history(NAMESPACE, HistoryRange.HOUR)).total
    assert counts(total) == {"submitted": 2, "completed": 2, "retried": 1}
    assert total.waiting is not None
    assert total.running is not None
    assert total.waiting.p50 == pytest.approx(2, rel=0.12)
    assert total.waiting.p99 == pytest.approx(2, rel=0.12)
    assert total.running.p99 == pytest.approx(20, rel=0.12)


async def test_a_name_for_each_job_does_not_fill_the_disk(
    plane: ControlPlane, clock: FakeClock, historian: HistoryAggregator
) -> None:
    """Beyond the limit only the queue counts them, also when they come in several steps. A name that is
    there goes on.
    """
    for number in range(MAX_NAMES + 20):
        await submit(plane, spec=make_spec(f"own-{number}"))
        if number % 50 == 0:
            await historian.run_once()
    await submit(plane, 5, spec=make_spec("own-0"))
    await historian.run_once()
    minute = clock.now() // 60_000_000
    names = await historian._history.list_series([minute], ["default"])
    assert len([name for period, _, name in names if period == 1]) == MAX_NAMES
    assert len([name for period, _, name in names if period == 60]) == MAX_NAMES
    assert counts((await plane.history.history(NAMESPACE, HistoryRange.HOUR)).total) == {"submitted": MAX_NAMES + 25}


async def test_a_step_writes_numbers_of_an_hour_at_most(
    plane: ControlPlane, clock: FakeClock, historian: HistoryAggregator
) -> None:
    """A store with months of few jobs is counted for the first time: in one transaction, others would wait for it."""
    for _ in range(20):
        await submit(plane)
        clock.advance(600)
    history, written = historian._history, []

    async def note(after: int, last: int, minutes: Counts, hours: Counts) -> None:
        written.append({minute for counted in minutes.values() for minute, _, _ in counted})
        await HistoryRepository.add(history, after, last, minutes, hours)

    history.add = note  # type: ignore[method-assign]  # looks on
    await historian.run_once()
    await historian.run_once()
    assert sum(len(minutes) for minutes in written) == 20
    assert all(max(minutes) - min(minutes) < MAX_MINUTES for minutes in written)


async def test_old_numbers_are_removed(plane: ControlPlane, clock: FakeClock, historian: HistoryAggregator) -> None:
    """Minutes after two days, hours after 400, and then the names."""

    async def left() -> list[int]:
        tables = ("history_minutes", "history_hours", "history_series")
        return [len(await plane.database.read(Statement("all", f"SELECT 1 FROM {table}"))) for table in tables]

    await submit(plane, 3)
    await historian.run_once()
    assert await left() == [3, 3, 3]
    clock.advance(49 * 3600)
    assert await historian.prune() == {"history": 3}
    assert await left() == [0, 3, 3]
    clock.advance(400 * 24 * 3600)
    assert await historian.prune() == {"history": 6}
    assert await left() == [0, 0, 0]


@pytest.mark.parametrize("over", HistoryRange)
async def test_no_range_has_more_than_400_points(plane: ControlPlane, clock: FakeClock, over: HistoryRange) -> None:
    """They follow each other without gaps, up to the one that now lies in."""
    view = await plane.history.history(NAMESPACE, over)
    times = [point.at.timestamp() for point in view.points]
    assert 60 <= len(times) <= 400
    assert {after - before for before, after in pairwise(times)} == {view.seconds}
    assert times[-1] <= clock.now() / 1e6 < times[-1] + view.seconds
