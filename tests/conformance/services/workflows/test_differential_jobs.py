"""Random ordinary jobs under suspensions, crashes and retries do what plain Python does, or are refused."""

import asyncio
import gc
import random
import tempfile
from collections import Counter

import msgspec
import pytest

import blixard
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.job.calls import run_blocking
from blixard.testing.inline_run import JobVariables, run_call
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.job_programs import MISTAKES, PlainJob, Program, World, generate
from tests.seeds import choose_seed

pytestmark = [
    pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True),
    pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore::pytest.PytestUnraisableExceptionWarning"),
]
REFUSALS = {"StepChanged", "UnsafeRun"}


class Killed(BaseException):
    """Unwinds an attempt that has crashed. It can no longer reach the server."""


class Trial:
    """Also the worker of the job's attempts, which crashes before or after any call to the server."""

    def __init__(self, rig, seed, stats):
        self.rig, self.stats, self.dice = rig, stats, random.Random(seed)
        self.time, self.save_blob, self.store_artifacts = rig.time, rig.save_blob, rig.store_artifacts
        self.mistake = MISTAKES[seed // 2 % len(MISTAKES)] if seed % 2 else None
        self.tree, self.is_async = generate(self.dice, self.mistake), self.dice.random() < 0.5
        self.world = World(has_faults=True)
        self.signals = Counter()
        self.stored = {}
        """The results of the stored steps, each with the number of effects at that time."""
        self.is_dead, self.crashes = False, 0

    def start(self, job, world, output):
        program = Program(job, world, self.dice.random(), output)
        work = program.main(self.tree, resumes=self.mistake != "no resume", is_async=self.is_async)
        return work if self.is_async else run_blocking(work)

    def run_plain(self):
        world = World(has_faults=False)
        world.outside = self.world.outside
        with tempfile.TemporaryDirectory() as output:
            result = self.start(PlainJob(), world, output)
            return asyncio.run(result) if self.is_async else result, set(world.effects)

    async def run(self):
        job = await self.finish(
            await self.rig.start(lambda: self.start(blixard.current_job(), self.world, "out"), workflow=False)
        )
        self.stats[job.error.type if job.error else "completed"] += 1
        if job.error is not None:
            assert job.error.type in REFUSALS, job.error.traceback
            assert self.mistake, f"a program that follows the guide was refused: {job.error.message}"
            assert not job.error.retryable
            self.stats[self.mistake] += 1
            return
        result, effects = await asyncio.to_thread(self.run_plain)
        assert msgspec.json.decode(job.result) == result
        assert effects <= set(self.world.effects), "effects are missing"
        assert self.stored.keys() & self.world.effects <= effects, "there are extra effects"
        assert not any(label in self.world.effects[count:] for label, count in self.stored.items()), "a step ran again"

    async def finish(self, job_id):
        for _ in range(500):
            if (call := await self.rig.claim()) is not None:
                await self.attempt(call)
            job = await self.rig.job(job_id)
            if job.state.is_terminal and job.error is not None and job.error.type == "ConnectionError":
                self.stats["retries"] += 1
                await self.rig.plane.commands.retry_job(NAMESPACE, job_id)
            elif job.state.is_terminal:
                return job
            elif call is None:
                await self.pass_time(job_id)
        raise AssertionError("the run does not end")

    async def pass_time(self, job_id):
        self.rig.clock.advance(11)
        await self.rig.plane._core.repositories.maintenance.promote(self.rig.clock.now(), 10)
        for name in sorted(self.world.awaited):
            self.signals[name] += 1
            await self.rig.signal(job_id, name, self.signals[name])

    async def attempt(self, call):
        loop = asyncio.get_running_loop()
        self.is_dead = False
        self.world.awaited.clear()
        self.world.outside += self.dice.random() < 0.5

        def on_loop(work):
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        try:
            result = await asyncio.to_thread(run_call, call, JobVariables(), self, on_loop, self.rig.paused)
        except Killed:  # The checks at the end of an attempt call the server too.
            result = None
        if self.is_dead:
            self.stats["crashes"] += 1
            outcome = Outcome(kind=OutcomeKind.RELEASED, finished_at=self.rig.clock.now())
            await self.rig._worker._sync(call.session, [FinishedAttempt(ref=call.ref, outcome=outcome)], want=0)
        else:
            await self.rig.report(result)

    def crash_sometimes(self):
        if not self.is_dead and self.crashes < 5 and self.dice.random() < 0.04:
            self.is_dead, self.crashes = True, self.crashes + 1
        if self.is_dead:
            raise Killed

    async def handle_call(self, call, kind, payload):
        self.crash_sometimes()
        reply = await self.rig.handle_call(call, kind, payload)
        if kind == "step_done" and isinstance(label := msgspec.json.decode(payload)["value"], str):
            self.stored.setdefault(label, len(self.world.effects))
        self.crash_sometimes()
        return reply

    async def store_checkpoint(self, *arguments):
        self.crash_sometimes()
        await self.rig._worker.store_checkpoint(*arguments)
        self.crash_sometimes()


async def sweep(rig, seeds):
    stats = Counter()
    for seed in map(choose_seed, seeds):
        try:
            await Trial(rig, seed, stats).run()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    gc.collect()  # The tasks of a killed attempt report their errors when they are collected.
    return stats


async def test_random_jobs(rig):
    stats = await sweep(rig, range(24))
    assert all(stats[event] for event in ("crashes", "retries", "completed", "UnsafeRun")), stats


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("first", range(0, 500, 100))
async def test_many_random_jobs(rig, first):
    stats = await sweep(rig, range(first, first + 100))
    assert all(stats[mistake] for mistake in MISTAKES), stats
