"""How much a worker holds ahead: half a second of what is known to be short, and nothing behind long jobs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from blixard.domain.lease import AttemptRef, ClaimedJob, FinishedAttempt, SyncReply, SyncRequest
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import Execution, ExecutionObserver, StopReason
from blixard.execution.worker import session
from blixard.execution.worker.durations import PREFETCH_SECONDS, JobDurations
from blixard.execution.worker.held import HeldAttempt, ResolvedSpec
from blixard.execution.worker.prefetch import PrefetchTarget
from blixard.testing.fake_backend import FakeBackend, complete
from tests.passing_time import let_time_pass
from tests.unit.execution.worker.fakes import BulkFakeBackend, FakeGateway, command_spec, running

SLOTS = 2


def kind_of(*seconds: float) -> ResolvedSpec:
    kind = ResolvedSpec(
        spec=command_spec(), backend=None, bulk=None, digests=(), bundle=None, is_sized=False, bound=command_spec()
    )
    for each in seconds:
        kind.durations.record(each)
    return kind


def attempt(kind: ResolvedSpec, number: int = 0) -> HeldAttempt:
    return HeldAttempt(ClaimedJob(ref=AttemptRef("default", f"j{number}", 1), spec=0), kind, None)  # type: ignore[arg-type]  # nobody listens


def room_after(*kinds: ResolvedSpec) -> int:
    """Return how many jobs a worker wants when jobs of these kinds have just run."""
    target = PrefetchTarget(SLOTS, prefetch=200)
    for kind in kinds:
        held = attempt(kind)
        target.add(held)
        target.remove(held)
    return target.count_claimable(has_completions=True)


@pytest.mark.parametrize(
    ("seconds", "least", "most"),
    [
        ((), SLOTS, SLOTS),
        ((0.0001,) * 50, 202, 202),
        ((0.1,) * 50, 9, 10),
        ((30.0,), SLOTS, SLOTS),
        ((0.001, 0.001, 0.001, 30.0) * 12, SLOTS, SLOTS),
        ((30.0,) + (0.001,) * 1000, 202, 202),
    ],
    ids=["none has run", "short", "half a second of two slots", "long", "every fourth is long", "long ago"],
)
def test_how_much_is_wanted_follows_what_came_last(seconds: tuple[float, ...], least: int, most: int) -> None:
    assert least <= room_after(kind_of(*seconds)) <= most


def test_kinds_are_estimated_apart() -> None:
    short, long = kind_of(*(0.0001,) * 50), kind_of(10.0)
    assert room_after(long, short) == 202
    assert room_after(short, long) == SLOTS
    assert room_after(short, kind_of()) == SLOTS, "a kind that has not run yet counts as long"


def test_a_kind_that_has_become_long_is_no_longer_claimed_ahead() -> None:
    target = PrefetchTarget(SLOTS, prefetch=200)
    held = attempt(kind_of(*(0.0001,) * 300))
    target.add(held)
    target.record_duration(held, 5.0)
    target.remove(held)
    assert target.count_claimable(has_completions=True) == SLOTS


def test_only_jobs_that_flow_are_claimed_ahead() -> None:
    target = PrefetchTarget(SLOTS, prefetch=200)
    target.add(attempt(kind_of(*(0.0001,) * 50)))
    assert target.count_claimable(has_completions=False) == SLOTS - 1, "what comes next may be anything"
    assert target.count_claimable(has_completions=True) == 201


def test_less_is_claimed_for_a_while_after_jobs_were_given_back() -> None:
    target = PrefetchTarget(SLOTS, prefetch=200)
    kind = kind_of(*(0.0001,) * 50)
    target.record_surplus()
    held = attempt(kind)
    target.add(held)
    assert target.count_claimable(has_completions=True) == SLOTS - 1
    for _ in range(10):
        target.record_duration(held, 0.0001)
    assert target.count_claimable(has_completions=True) == SLOTS - 1 + 10


def test_a_few_long_jobs_among_short_ones_count() -> None:
    durations = JobDurations()
    for number in range(200):
        durations.record(5.0 if number % 20 == 0 else 0.001)
    assert durations.estimate > PREFETCH_SECONDS


class Queue(FakeGateway):
    """Hands out again what is given back."""

    def __init__(self) -> None:
        super().__init__()
        self.returned: list[str] = []
        self.is_paused = False

    def _finish(self, finished: FinishedAttempt) -> None:
        if finished.outcome.kind is OutcomeKind.RELEASED:
            assert finished.outcome.started_at is None
            self.jobs[finished.ref.job_id].session = None
            self.returned.append(finished.ref.job_id)
        else:
            super()._finish(finished)

    def _look(self, request: SyncRequest) -> SyncReply:
        if not self.is_paused:
            return super()._look(request)
        if not request.heeds_recalls:
            return SyncReply()
        return SyncReply(
            recalled=[AttemptRef("default", job.id, job.attempt) for job in self.jobs.values() if job.session]
        )

    def taken(self, prefix: str) -> int:
        return sum(1 for job in self.jobs.values() if job.id.startswith(prefix) and job.session and not job.ended)


def kind(name: str) -> JobSpec:
    return command_spec(CommandPayload(argv=(name,)))


def short_unless_held(execution: Execution, observer: ExecutionObserver) -> Outcome:
    return msgspec.structs.replace(complete(execution, observer), started_at=1_000, finished_at=1_100)


async def test_long_jobs_after_many_short_ones_are_left_to_others(tmp_path: Path) -> None:
    gateway = Queue()
    async with running(tmp_path, gateway, FakeBackend(slots=SLOTS, script=short_unless_held)) as rig:
        gateway.submit(*[f"short{n}" for n in range(300)], spec=kind("short"))
        await gateway.until_ended(*gateway.jobs)
        assert max(request.want for request in gateway.requests) > 100, "short jobs are claimed ahead"
        rig.backend.held = True
        gateway.submit(*[f"long{n}" for n in range(20)], spec=kind("long"))
        await gateway.until(lambda: gateway.taken("long") == SLOTS and gateway.requests[-1].wait)
        gateway.submit(*[f"short-again{n}" for n in range(20)], spec=kind("short"))
        await rig.backend.until(lambda: len(rig.backend.attempts) == SLOTS)
        rig.backend.finish("long0", Outcome(kind=OutcomeKind.COMPLETED, started_at=1, finished_at=5_000_001))
        await gateway.until_ended("long0")
        await gateway.until(lambda: gateway.taken("") == SLOTS and gateway.requests[-1].wait)
        assert gateway.returned == []


async def hold_ahead(gateway: Queue, backend: FakeBackend) -> None:
    """Bring 39 jobs into the worker's hands that it believes to be short, two of them running."""
    gateway.submit(*[f"short{n}" for n in range(300)])
    await gateway.until_ended(*gateway.jobs)
    backend.held = True
    gateway.submit(*[f"slow{n}" for n in range(40)])
    await backend.until(lambda: len(backend.attempts) == SLOTS)
    backend.finish("slow0", Outcome(kind=OutcomeKind.COMPLETED, started_at=1_000, finished_at=1_100))
    await backend.until(lambda: len(backend.attempts) == 39)


async def test_outcomes_share_a_sync_while_many_jobs_are_prefetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = Queue()
    async with running(tmp_path, gateway, FakeBackend(slots=SLOTS, script=short_unless_held)) as rig:
        await hold_ahead(gateway, rig.backend)
        monkeypatch.setattr(session, "REPORT_SECONDS", 3.0)
        before, jobs = len(gateway.requests), [f"slow{n}" for n in range(1, 6)]
        for job in jobs:
            rig.backend.finish(job)
            for _ in range(20):  # enough iterations of the event loop for a whole sync
                await asyncio.sleep(0)
        let_time_pass(3.0)
        await gateway.until_ended(*jobs)
        assert [len(request.finished) for request in gateway.requests[before:] if request.finished] == [5]


async def test_what_waits_behind_jobs_that_take_longer_than_usual_goes_back(tmp_path: Path) -> None:
    gateway = Queue()
    async with running(tmp_path, gateway, FakeBackend(slots=SLOTS, script=short_unless_held)) as rig:
        await hold_ahead(gateway, rig.backend)
        for each in rig.backend.attempts.values():
            if each.is_running:
                each.observer.started(1)
        let_time_pass(1.1 * PREFETCH_SECONDS)
        await gateway.until(lambda: gateway.taken("slow") == SLOTS)
        assert len(gateway.returned) == 37
        assert {reason for _, reason in rig.backend.interrupts} == {StopReason.RELEASE}
        assert all(each.is_running for each in rig.backend.attempts.values())
        await gateway.until(lambda: gateway.requests[-1].wait)
        assert gateway.requests[-1].want == 0


async def test_what_is_recalled_goes_back_unless_it_has_begun(tmp_path: Path) -> None:
    gateway = Queue()
    async with running(tmp_path, gateway, FakeBackend(slots=SLOTS, script=short_unless_held)) as rig:
        await hold_ahead(gateway, rig.backend)
        gateway.is_paused = True
        gateway.ring()
        await gateway.until(lambda: len(gateway.returned) == 37)
        assert all(each.is_running for each in rig.backend.attempts.values())
        for job in ("slow1", "slow2"):
            rig.backend.finish(job)
        await gateway.until_ended("slow1", "slow2")
        assert gateway.taken("") == 0


async def test_jobs_with_a_tag_each_are_prefetched(tmp_path):
    gateway = Queue()
    async with running(tmp_path, gateway, FakeBackend(slots=SLOTS, script=short_unless_held)):
        for number in range(300):
            gateway.submit(f"short{number}", spec=msgspec.structs.replace(kind("short"), tags=(f"t{number}",)))
        await gateway.until_ended(*gateway.jobs)
        assert len(gateway.requests) < 60


async def test_jobs_with_a_tag_each_can_be_batched(tmp_path):
    gateway = Queue()
    async with running(tmp_path, gateway, BulkFakeBackend(slots=SLOTS)) as rig:
        for tag in "ab":
            gateway.submit(tag, spec=msgspec.structs.replace(kind("short"), tags=(tag,)))
        await gateway.until_ended("a", "b")
        first, second = rig.backend.executed
        assert first.spec is second.spec
