"""Random workflow programs, and two ways to run them: with the SDK, and once in plain Python."""

import asyncio
import contextlib
import selectors
import zlib
from collections import Counter, defaultdict

import blixard
from blixard.sdk.replay.loop import SCHEDULER
from tests.conformance.services.workflows.jobs import app, echo

LEAVES = [
    *("child", "child", "blocking child", "step", "blocking step", "map", "chain", "submit", "join", "done", "done"),
    *("sleep", "signal", "timer", "share"),
]
BLOCKS = ["if", "loop", "except", "except", "reraise", "finally", "gather", "gather all", "race", "timeout"]
CHILDREN = ("child", "map", "chain", "submit")
"""The prefixes of the labels of calls that submit children."""
SECONDS = 100


class WorkFailedError(Exception):
    pass


def digest(*values):
    return zlib.crc32(repr(values).encode())


def generate(dice, depth, leaves):
    return [
        (dice.choice(BLOCKS), generate(dice, depth - 1, leaves), generate(dice, depth - 1, leaves))
        if depth and dice.random() < 0.55
        else (dice.choice(leaves), None, None)
        for _ in range(dice.randint(1, 2 + (depth > 1)))
    ]


class World:
    """What outlives an attempt. Programs read ``outside`` without a step, against the replay rules."""

    def __init__(self, seed):
        self.seed = seed
        self.outside = 0
        self.latest = None
        self.fails_at_end = False
        self.mailbox = []
        """The signals for ``wait_for_any`` in the order in which they were sent. Only the plain run removes them."""
        self.runs = defaultdict(list)
        """The outcome of each run of each child and step. None is a failure."""

    def work(self, label):
        self.latest = label
        value = digest(self.seed, label, len(self.runs[label]))
        self.runs[label].append(None if value % 7 == 0 else value)
        return self.runs[label][-1]


class Program:
    """Every value that a program receives changes its later calls."""

    is_dead = False

    def __init__(self, world):
        self.world = world
        self.counts, self.ended = Counter(), set()
        self.submitted, self.shared, self.tasks = [], [], []
        self.history = []

    def number(self, name):
        self.counts[name] += 1
        return f"{name}-{self.counts[name]}"

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    async def main(self, tree, start=0):
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        try:
            value = await self.run(tree, start)
        finally:
            while not self.is_dead and (pending := [task for task in self.tasks if not task.done()]):
                await asyncio.wait(pending)
        for label in self.submitted:
            with contextlib.suppress(WorkFailedError):
                await self.join(label)
        if self.world.fails_at_end:
            raise OSError
        return value

    async def run(self, block, x):
        for op, first, second in block:
            if op == "outside" and (self.world.outside + x) % 3 == 0:
                return x
            x = digest(x, await (self.leaf(op, x) if first is None else self.branch(op, first, second, x)))
        return x

    async def leaf(self, op, x):
        label, got = self.number(f"{op.split()[-1]}-{x}"), None
        self.history.append(("call", label))
        match op:
            case "child" | "blocking child" | "chain" | "map" | "submit":
                self.submit(label)
                self.submitted.append(label)
                got = op == "submit" or await self.join(label, is_blocking=op.startswith("blocking"))
            case "join" if self.submitted:
                got = await self.join(self.submitted[x % len(self.submitted)])
            case "done" if self.submitted:
                if got := self.done(self.submitted[-1]):
                    self.history.append(("saw", self.submitted[-1]))
            case "step":
                got = await asyncio.shield(self.spawn(self.receive(label, self.step(label, label))))
            case "blocking step":
                got = await self.receive(label, self.step(label, None))
            case "sleep" | "signal":
                got = self.pause(op, label)
            case "any" | "blocking any":
                got = await self.wait_for_any(("a", "b", "ab")[x % 3], label if op == "any" else None)
            case "timer":
                await asyncio.sleep(SECONDS)
            case "share":
                self.shared.append(x)
                got = self.shared
            case "outside":
                got = self.world.outside
        return got

    async def join(self, label, *, is_blocking=False):
        turn = None if is_blocking or label in self.ended else self.number(label)
        return await self.receive(label, self.result(label, turn))

    async def receive(self, label, work):
        try:
            value = await work
        except (blixard.errors.JobError, ValueError) as error:
            self.ended.add(label)
            self.history.append(("saw", label))
            raise WorkFailedError(label) from error
        self.ended.add(label)
        return value

    async def branch(self, op, first, second, x):
        match op:
            case "if":
                return await self.run(first if x % 2 else second, x)
            case "loop":
                return [await self.run(first, x + turn) for turn in range(x % 2 + 1)]
            case "except" | "reraise":
                try:
                    return await self.run(first, x)
                except WorkFailedError:
                    got = await self.run(second, x + 1)
                    if op == "reraise":
                        raise
                    return got
            case "finally":
                try:
                    x = await self.run(first, x)
                finally:
                    if not self.is_dead:
                        await self.run(second, x)
                return x
        return await self.overlap(op, first, second, x)

    async def overlap(self, op, first, second, x):
        if op == "timeout":
            try:
                return await asyncio.wait_for(self.spawn(self.run(first, x)), SECONDS)
            except TimeoutError:
                return await self.run(second, x)
        tasks = [self.spawn(self.run(first, x)), self.spawn(self.run(second, x + 1))]
        if op == "race":
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return [task.cancel() or task.result() for task in tasks]
        return await asyncio.gather(*tasks, return_exceptions=op == "gather all")


class Real(Program):
    """One attempt. ``timing`` collects what only timing decides: the order of outcomes, and the answers of done()."""

    def __init__(self, world, *, names_steps):
        super().__init__(world)
        self.attempt, self.job = SCHEDULER.get().attempt, blixard.current_job()
        self.names_steps = names_steps
        self.handles, self.timing, self.signal = {}, [], None

    @property
    def is_dead(self):
        return self.attempt._is_abandoned or self.attempt.is_over

    async def main(self, tree, start=0):
        loop = asyncio.get_running_loop()
        call_at = loop.call_at

        def traced(when, callback, *args, context=None):
            turn = self.number("timer")
            return call_at(when, lambda: (self.timing.append(turn), callback(*args)), context=context)

        loop.call_at = traced
        return await super().main(tree, start)

    def submit(self, label):
        if label.startswith("map"):
            self.handles[label] = echo.submit_batch([f"{label} 1", f"{label} 2"])
        elif label.startswith("chain"):
            with app.transaction():
                self.handles[label] = echo.options(after=echo.submit(f"{label} 1")).submit(f"{label} 2")
        else:
            self.handles[label] = echo.submit(label)

    async def trace(self, turn, work):
        try:
            value = await work
        except Exception:
            self.timing.append(turn)
            raise
        self.timing.append(turn)
        return value

    async def result(self, label, turn):
        handle, is_map = self.handles[label], label.startswith("map")
        if turn is None:
            return list(handle.results()) if is_map else handle.result()
        return await self.trace(turn, collect(handle.results_async()) if is_map else handle.result_async())

    def done(self, label):
        self.timing.append(self.handles[label].done())
        return self.timing[-1]

    async def step(self, label, turn):
        def work(label):
            return check(self.world.work(label))

        async def work_async(label):
            await asyncio.sleep(0)
            return self.is_dead or work(label)

        name = label if self.names_steps else "work"
        if turn is None:
            return self.job.step(name, work, label)
        return await self.trace(turn, self.job.step_async(name, work_async, label))

    def pause(self, op, label):
        if op == "sleep":
            return self.job.sleep(SECONDS)
        self.signal = label
        return self.job.wait_for(label)

    async def wait_for_any(self, names, turn):
        if turn is None:
            return self.job.wait_for_any(*names)
        return await self.trace(turn, self.job.wait_for_any_async(*names))


class Plain(Program):
    """An uninterrupted run without Blixard, in which work ends as it last did in the world, with the given timing."""

    def __init__(self, world, timing):
        super().__init__(world)
        self.timing, self.waiting, self.effects = iter(timing), {}, set()

    def run_once(self, tree, start=0):
        program = self

        class Selector(selectors.DefaultSelector):
            def select(self, timeout=None):
                if timeout != 0:
                    turn = next(program.timing, None)
                    assert turn in program.waiting, "impossible order"
                    program.waiting.pop(turn)()
                return []

        class Loop(asyncio.SelectorEventLoop):
            def call_at(self, when, callback, *args, context=None):
                program.waiting[program.number("timer")] = lambda: self.call_soon(callback, *args)
                return asyncio.TimerHandle(when, callback, args, self, context)

        with contextlib.closing(Loop(Selector())) as loop:
            try:
                return loop.run_until_complete(self.main(tree, start))
            except (WorkFailedError, OSError) as error:
                return type(error).__name__, str(error)
            finally:
                self.is_dead = True

    def outcome(self, label):
        assert self.world.runs.get(label), f"{label} never ran"
        return self.world.runs[label][-1]

    def parts(self, label):
        if label.startswith("chain") and self.outcome(f"{label} 1") is None:
            return [f"{label} 1"]
        return [f"{label} 1", f"{label} 2"] if label.startswith(("map", "chain")) else [label]

    def submit(self, label):
        self.effects.update(self.parts(label))

    async def await_turn(self, turn):
        if turn is not None:
            self.waiting[turn] = (event := asyncio.Event()).set
            await event.wait()

    async def wait_for_any(self, names, turn):
        await self.await_turn(turn)
        signal = next(each for each in self.world.mailbox if each[0] in names)
        self.world.mailbox.remove(signal)
        return signal

    async def result(self, label, turn):
        await self.await_turn(turn)
        values = [check(self.outcome(part)) for part in self.parts(label)]
        return values if label.startswith("map") else values[-1]

    def done(self, _label):
        return next(self.timing, None)

    async def step(self, label, turn):
        self.submit(label)
        return await self.result(label, turn)

    def pause(self, op, label):
        return None if op == "sleep" else label


def check(outcome):
    if outcome is None:
        raise ValueError("the work failed")
    return outcome


async def collect(values):
    return [value async for value in values]
