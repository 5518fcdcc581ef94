"""Backends that are made when their first job comes."""

from __future__ import annotations

import asyncio
import re

import pytest

from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.errors import NotSupportedHere
from blixard.execution.backends.contract import Execution, OutputStream, StopReason
from blixard.execution.worker.deferred import DeferredBackend
from blixard.testing.fake_backend import FakeBackend


class Nobody:
    """Hears of jobs and does nothing about it."""

    def started(self, at: int) -> None: ...
    def output(self, at: int, stream: OutputStream, data: bytes) -> None: ...
    def called(self, call: JobCall) -> None: ...


class Slow(FakeBackend):
    """Starts when the test lets it, or fails to."""

    def __init__(self, *, error: Exception | None = None) -> None:
        super().__init__()
        self.may_start = asyncio.Event()
        self._error = error
        self.expects = 0

    def expect_job(self) -> None:
        self.expects += 1

    async def start(self) -> None:
        await self.may_start.wait()
        if self._error is not None:
            raise self._error
        await super().start()


def job(number: int) -> Execution:
    return Execution(
        ref=AttemptRef("default", f"job_{number}", 1), spec=JobSpec(name="true", payload=CommandPayload(argv=("true",)))
    )


@pytest.fixture
def made() -> list[Slow]:
    return []


def defer(made: list[Slow], *, error: Exception | None = None) -> DeferredBackend:
    def make() -> Slow:
        made.append(Slow(error=error))
        return made[-1]

    return DeferredBackend(FakeBackend().info, make)


async def begin(backend: DeferredBackend, made: list[Slow], *numbers: int) -> list[asyncio.Task[Outcome]]:
    """Let jobs come, and return when the backend is being made for them."""
    jobs: list[asyncio.Task[Outcome]] = [asyncio.create_task(backend.execute(job(n), Nobody())) for n in numbers]
    await asyncio.sleep(0)  # each has its first turn
    assert len(made) == 1
    return jobs


async def test_without_a_job_none_is_made(made: list[Slow]) -> None:
    backend = defer(made)
    assert backend.info() == FakeBackend().info()
    await backend.start()
    await backend.stop()
    assert made == []


async def test_one_that_expects_a_job_is_made_before_it_comes(made: list[Slow]) -> None:
    backend = defer(made)
    backend.expect_job()
    await backend.start()
    await asyncio.sleep(0)
    assert [each.expects for each in made] == [1]
    made[0].may_start.set()
    assert (await backend.execute(job(1), Nobody())).kind is OutcomeKind.COMPLETED
    await backend.stop()
    assert (len(made), made[0].starts, made[0].stops) == (1, 1, 1)


async def test_jobs_that_come_together_share_the_one_that_is_made(made: list[Slow]) -> None:
    backend = defer(made)
    await backend.start()
    jobs = await begin(backend, made, 1, 2)
    made[0].may_start.set()
    outcomes = [await each for each in jobs] + [await backend.execute(job(3), Nobody())]
    assert [outcome.kind for outcome in outcomes] == [OutcomeKind.COMPLETED] * 3
    assert (len(made), made[0].starts) == (1, 1)
    await backend.stop()
    assert made[0].stops == 1


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        (StopReason.CANCEL, OutcomeKind.CANCELLED),
        (StopReason.RELEASE, OutcomeKind.RELEASED),
        (StopReason.KILL, OutcomeKind.RELEASED),
    ],
)
async def test_a_job_that_is_stopped_meanwhile_never_begins(
    made: list[Slow], reason: StopReason, kind: OutcomeKind
) -> None:
    backend = defer(made)
    await backend.start()
    (running,) = await begin(backend, made, 1)
    backend.interrupt(job(1).ref, reason)
    made[0].may_start.set()
    assert (await running).kind is kind
    assert made[0].executed == []
    await backend.stop()


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (NotSupportedHere("there is no such thing here", hint="get one"), "there is no such thing here"),
        (PermissionError(13, "Permission denied", "/dev/kvm"), "cannot start here: .*/dev/kvm"),
    ],
)
async def test_what_keeps_it_from_starting_is_told_to_the_job(made: list[Slow], error: Exception, words: str) -> None:
    backend = defer(made, error=error)
    await backend.start()
    (running,) = await begin(backend, made, 1)
    made[0].may_start.set()
    outcome = await running
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "NotSupportedHere"
    assert outcome.error.hint
    assert re.search(words, outcome.error.message)
    await backend.stop()


async def test_a_failed_warm_up_is_reported_and_releases_jobs(made):
    backend, errors = defer(made, error=PermissionError("no access")), []
    backend.on_start_failure = errors.append
    await backend.start()
    backend.warm_up()
    (running,) = await begin(backend, made, 1)
    made[0].may_start.set()
    await backend.stop()
    assert (await running).kind is OutcomeKind.RELEASED
    assert made[0].expects == 0, "that would build an image"
    assert ["no access" in error.message for error in errors] == [True]
