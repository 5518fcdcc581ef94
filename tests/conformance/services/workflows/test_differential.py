"""Random programs under suspensions, crashes, retries and changing inputs do what one uninterrupted run does."""

import asyncio
import gc
import random
from collections import Counter

import msgspec
import pytest

from blixard.domain.job_io.workflow_call import EntryKind
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.job.steps import JobSuspended
from blixard.protocol.jobs import SignalRequest
from blixard.sdk.replay.attempt import Attempt
from blixard.sdk.replay.journal import Journal
from blixard.sdk.replay.loop import SCHEDULER
from blixard.sdk.replay.scheduler import WorkflowScheduler
from blixard.sdk.replay.steps import WorkflowSteps
from blixard.testing.inline_run import InlineJob
from blixard.testing.inline_worker import InlineResult
from tests.conformance.services.worker import NAMESPACE, completed, failed
from tests.conformance.services.workflows.conftest import value_of
from tests.conformance.services.workflows.programs import CHILDREN, LEAVES, SECONDS, Plain, Real, World, generate

# The tasks of a killed attempt never finish.
pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore::pytest.PytestUnraisableExceptionWarning"),
]
in_memory = pytest.mark.parametrize("plane", ["sqlite-memory"], indirect=True)


class Killed(KeyboardInterrupt):
    """Unwinds a dead attempt, since thousands of blocked threads would be too many. Programs do nothing meanwhile."""


def kill(attempt):
    attempt._is_abandoned = True
    raise Killed


@pytest.fixture(autouse=True)
def _unwind(monkeypatch):
    monkeypatch.setattr(Attempt, "_halt", kill)
    yield
    gc.collect()


class Trial:
    def __init__(self, rig, seed, stats):
        self.rig, self.stats = rig, stats
        self.dice, self.world = random.Random(seed), World(seed)
        self.drifts = seed % 4 == 3
        self.tree = generate(self.dice, 2 + (seed % 5 == 4), LEAVES + ["outside"] * 4 * self.drifts)
        self.claimed, self.program, self.id = [], None, None
        self.excused = set()
        """The calls that followed a failure that was then retried."""

    def body(self):
        # A step with changed arguments matches by position, so changing inputs must change its name.
        self.program = Real(self.world, names_steps=self.drifts)
        return self.program.main(self.tree)

    async def run(self):
        self.id, self.world.fails_at_end = await self.rig.start(self.body), self.dice.random() < 0.4
        job = await self.finish()
        for _ in range(2):
            if job.error is not None and job.error.type != "StepChanged":
                job = await self.retry(job.error)
        if job.error is not None and job.error.type == "StepChanged":
            assert self.world.outside, f"a deterministic program was stopped: {job.error.message}"
            for call in self.claimed:
                await self.report(call, failed())
            return
        plain = Plain(self.world, self.program.timing)
        result = (job.error.type, job.error.message) if job.error else msgspec.json.decode(job.result)
        assert await asyncio.to_thread(plain.run_once, self.tree) == result, job.error and job.error.traceback
        self.check_effects(plain.effects)

    def check_effects(self, expected):
        effects = {label for label, runs in self.world.runs.items() if runs}
        assert expected <= effects, "effects are missing"
        assert {label.split()[0] for label in effects - expected} <= self.excused, "there are extra effects"
        assert not any(any(runs[:-1]) for runs in self.world.runs.values()), "completed work ran again"

    async def retry(self, error):
        def count_runs():
            return sum(len(runs) for label, runs in self.world.runs.items() if label.split()[0] == error.message)

        assert error.type in {"WorkFailedError", "OSError"}, error.traceback
        history, before, self.world.fails_at_end = self.program.history, count_runs(), False
        if before:
            following = {label for kind, label in history[history.index(("saw", error.message)) :] if kind == "call"}
            self.excused |= following
            has_child = any(label.startswith(CHILDREN) for label in following)
            assert error.retryable != has_child, "automatic retries must be skipped exactly after another child"
            self.stats["stopped retries"] += has_child
        await self.rig.plane.commands.retry_job(NAMESPACE, self.id)
        self.stats["retries"] += 1
        job = await self.finish()
        if before and job.error is not None and job.error.message == error.message:
            assert count_runs() > before, "the failure that ended the run was not reopened"
        return job

    async def finish(self):
        """Run attempts, end children, send signals and pass time, in random order, until the workflow ends."""
        for _ in range(1000):
            while (call := await self.rig.claim()) is not None:
                self.claimed.append(call)
            self.rig.clock.advance(7)
            if not self.claimed or self.dice.random() < 0.1:
                await self.pass_time()
            elif (call := self.claimed.pop(self.dice.randrange(len(self.claimed)))).ref.job_id != self.id:
                value = self.world.work(msgspec.json.decode(call.arguments)[0][0])
                await self.report(call, failed() if value is None else completed(b"%d" % value))
            elif await self.attempt(call):
                return await self.rig.job(self.id)
        raise AssertionError("the run does not end")

    async def pass_time(self):
        self.rig.clock.advance(SECONDS)
        await self.rig.plane._core.repositories.maintenance.promote(self.rig.clock.now(), 10)
        if self.program is not None and (name := self.program.signal):
            request = SignalRequest(name=name, value=msgspec.Raw(msgspec.json.encode(name)), key=name)
            await self.rig.plane.steps.signal(NAMESPACE, self.id, request)

    async def report(self, call, outcome):
        outcome = msgspec.structs.replace(outcome, finished_at=self.rig.clock.now())
        await self.rig._worker._sync(call.session, [FinishedAttempt(ref=call.ref, outcome=outcome)], want=0)

    async def attempt(self, call):
        """Run an attempt that may crash before or after any call to the server. Return whether the run has ended."""
        loop, kinds = asyncio.get_running_loop(), set()
        self.world.outside += self.drifts and self.dice.random() < 0.3

        def ask(kind, payload):
            scheduler, chance = SCHEDULER.get(), self.dice.random()
            if scheduler and chance < 0.015:
                if kind in {"step_done", "step_failed"}:  # A step whose outcome is lost may run again.
                    self.world.runs[self.world.latest].pop()
                kill(scheduler.attempt)
            kinds.add(kind)
            reply = asyncio.run_coroutine_threadsafe(self.rig.handle_call(call, kind, payload), loop).result()
            return kill(scheduler.attempt) if scheduler and chance < 0.03 else reply

        def ask_if_alive(kind, payload):
            if (scheduler := SCHEDULER.get()) and scheduler.attempt._is_abandoned:
                raise Killed
            return ask(kind, payload)

        job = InlineJob(call, ask_if_alive, self.rig.clock, files=None, directory=None)
        outcome = await asyncio.to_thread(self.rig.paused.run, call, call.spec.payload, job)
        self.stats[end := outcome.error.type if outcome.error else "completed"] += 1
        if end == "StepChanged":
            assert not kinds & {"workflow_submit", "step_done", "step_failed"}, "an effect preceded StepChanged"
        if end == "Killed":
            await self.report(call, Outcome(kind=OutcomeKind.RELEASED))
        else:
            await self.rig.report(
                InlineResult(call=call, exit_code=outcome.exit_code, result=outcome.result, error=outcome.error)
            )
        return end not in {"Killed", "Suspended"}


class LongTrial(Trial):
    """Three histories, whose waits race for two kinds of signals."""

    def __init__(self, rig, seed, stats):
        super().__init__(rig, seed, stats)
        self.drifts = False
        leaves = [*LEAVES, "blocking any", *["any"] * 10]
        race = "race", generate(self.dice, 1, leaves), generate(self.dice, 1, leaves)
        self.tree = [("except", [race, *generate(self.dice, 1, leaves)], [])]
        self.timings = {}

    async def body(self, history=0, start=0):
        program = self.program = Real(self.world, names_steps=False)
        value = await program.main(self.tree, start)
        self.timings[history] = program.timing
        return value if history == 2 else program.job.continue_as_new("main", history + 1, value)

    async def pass_time(self):
        await super().pass_time()
        for name in self.dice.choices("ab", k=self.dice.randrange(4)):
            self.world.mailbox.append((name, len(self.world.mailbox)))
            await self.rig.signal(self.id, *self.world.mailbox[-1])

    async def run(self):
        self.id = await self.rig.start(self.body)
        result = value_of(await self.finish())
        value = 0
        effects = set()
        for history in range(3):
            plain = Plain(self.world, self.timings[history])
            value = await asyncio.to_thread(plain.run_once, self.tree, value)
            effects |= plain.effects
        assert value == result
        self.check_effects(effects)
        unconsumed = f"job_signals JOIN jobs ON jobs.seq = job WHERE id = '{self.id}' AND name IN ('a', 'b')"
        assert await self.rig.count(unconsumed) == len(self.world.mailbox), "a signal was lost"


async def sweep(rig, seeds, trial=Trial):
    stats = Counter()
    for seed in seeds:
        try:
            await trial(rig, seed, stats).run()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    return stats


async def test_random_programs(rig):
    stats = await sweep(rig, [*range(24), 501, 1684])  # The last two leave a handled failure behind on retry.
    events = "Suspended", "Killed", "retries", "stopped retries", "StepChanged", "completed"
    assert all(stats[event] for event in events), stats


@pytest.mark.release
@pytest.mark.timeout(300)
@in_memory
@pytest.mark.parametrize("first", range(0, 2000, 100))
async def test_many_random_programs(rig, first):
    await sweep(rig, range(first, first + 100))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(8, 150), marks=pytest.mark.release)], ids=["few", "many"]
)
async def test_continuations_and_signal_races(rig, seeds):
    assert (await sweep(rig, seeds, LongTrial))["Killed"]


@pytest.mark.release
@in_memory
async def test_peeking_is_needed(rig, monkeypatch):
    check = WorkflowSteps._check_pause
    monkeypatch.setattr(WorkflowSteps, "_check_pause", lambda *args, **_: check(*args))
    with pytest.raises(AssertionError):
        await sweep(rig, range(100), LongTrial)


def skip_entries(skipped):
    append = Journal.append
    return lambda journal, kind, *rest: kind is skipped or append(journal, kind, *rest)


async def open_gate(scheduler, _action):
    scheduler.journal.owed.clear()


def unwind(*_args, **_options):
    raise JobSuspended


WITHOUT = {
    "commands": (Journal, "append", skip_entries(EntryKind.COMMAND)),
    "observations": (Journal, "append", skip_entries(EntryKind.OBSERVATION)),
    "ordered delivery": (Journal, "find_position", lambda journal, key: 0 if key in journal._observations else None),
    "the gate": (WorkflowScheduler, "_wait_at_gate", open_gate),
    "the exit": (Attempt, "suspend", unwind),
    "forgetting on retry": (Journal, "_retry", lambda _: None),
    "permanent failures": (Journal, "list_failed", lambda _: []),
    "stopped retries": (Journal, "list_following", lambda _: {}),
}


@pytest.mark.release
@in_memory
@pytest.mark.parametrize("rule", WITHOUT)
async def test_each_rule_is_needed(rig, monkeypatch, rule):
    monkeypatch.setattr(*WITHOUT[rule])
    with pytest.raises(AssertionError):
        await sweep(rig, range(3, 1000, 4) if rule == "the gate" else range(200))  # Only changing inputs need the gate.
