"""Runs a drawn program, either as a job or against ``PlainJob``. Workers import this module, but no other test code.

Each call has a *label*, such as ``epoch 2.1``, which is the same in every attempt. The *ledger* is a file outside the
sandbox, in which all attempts record what they do.
"""

import asyncio
import contextlib
import functools
import json
import os
import signal
from decimal import Decimal
from pathlib import Path
from typing import Literal

import msgspec

import blixard

BRIEFLY = 0.002
FIRST_FILE = 9
"""The number in the name of the first epoch's file, so that the order of the names is not that of the epochs."""
OPERATIONS = {}
OWN_EVENT_LOOP = {"concurrent_steps", "wait_async", "async_child"}
FILE_OPERATIONS = ["append", "append_to_open_file", "script", "delete_old_files"]


class Interruption(msgspec.Struct):
    """Happens at one ``visit`` of a point. A suspension is a call in the program, and so happens at every visit."""

    how: Literal["raise", "fail", "kill", "kill soon", "suspend"]
    point: str
    visit: int = 1
    delay: float = 0.001


class Program(msgspec.Struct, kw_only=True):
    """Names the operations before, in and after a loop, which ends every ``interval`` epochs with a checkpoint."""

    before: list[str] = []
    loop: list[str] = []
    after: list[str] = []
    epochs: int = 3
    interval: int | None = 1
    layout: Literal["name", "time", "link"] = "name"
    """How the program finds the newest of its files."""
    loop_in_step: bool = False
    calls_resume: bool = True
    """Whether a program with checkpoints calls ``resume``. Otherwise, it may have only ``FILE_OPERATIONS``."""
    interruptions: list[Interruption] = []


class Interrupted(Exception):
    pass


def read_ledger(path):
    """Return the complete entries, each as ``[event, label, value]``."""
    return [json.loads(line) for line in Path(path).read_text().split("\n")[:-1]]


def operation(method):
    OPERATIONS[method.__name__] = method
    return method


class Interpreter:
    def __init__(self, job, program, ledger, out):
        self.job = job
        self.program = program
        self.ledger = ledger
        self.out = out
        self.result = None
        self.open_files = contextlib.ExitStack()

    @functools.cached_property
    def rows(self):
        return self.open_files.enter_context((self.out / "rows").open("a"))

    def run(self):
        """Yield the program's stream, and set ``result`` to everything that it has seen."""
        with self.open_files:
            yield from self.run_blocks()

    def run_blocks(self):
        program = self.program
        before = yield from self.run_block("before", program.before)
        epochs = self.load()
        if program.calls_resume:
            is_resumed = program.interval is not None and self.job.resume()
            assert is_resumed == bool(epochs), f"resume() returned {is_resumed} with {len(epochs)} epochs"
        if program.loop_in_step:
            epochs = self.call_step("loop", "train", lambda: finish(self.run_loop(epochs)))
        else:
            yield from self.run_loop(epochs)
        after = yield from self.run_block("after", program.after)
        self.result = {"before": before, "epochs": epochs, "after": after, "directory": self.describe_directory()}

    def run_loop(self, epochs):
        program = self.program
        for epoch in range(len(epochs), program.epochs):
            self.record("started", f"epoch {epoch}")
            epochs.append((yield from self.run_block(f"epoch {epoch}", program.loop)))
            self.save(epochs)
            self.reach(f"epoch {epoch} saved")
            if program.interval and len(epochs) % program.interval == 0:
                self.job.checkpoint()
                self.record("stored", f"epoch {epoch}")
        return epochs

    def run_block(self, block, names):
        values = []
        for index, name in enumerate(names):
            label = f"{block}.{index}"
            self.reach(label)
            if name == "yield":
                yield label
            else:
                values.append(OPERATIONS[name](self, label))
        self.reach(f"{block} done")
        return values

    def record(self, event, label, value=None):
        with Path(self.ledger).open("a") as file:
            file.write(json.dumps([event, label, value]) + "\n")

    def reach(self, point):
        self.record("reached", point)
        for each in self.program.interruptions:
            if each.point != point:
                continue
            if each.how == "suspend":
                self.sleep(point)
            elif read_ledger(self.ledger).count(["reached", point, None]) == each.visit:
                self.record("interrupted", point, each.how)
                interrupt(each)

    def save(self, epochs):
        path = self.out / f"epoch-{FIRST_FILE + len(epochs) - 1}"
        path.write_text(json.dumps(epochs))
        os.utime(path, ns=(0, 10**18 + len(epochs) * 10**6))  # The kernel's clock is too coarse for such short epochs.
        if self.program.layout == "link":
            (self.out / "LATEST").unlink(missing_ok=True)
            (self.out / "LATEST").symlink_to(path.name)

    def load(self):
        key = os.path.getmtime if self.program.layout == "time" else lambda path: int(path.name.split("-")[1])
        is_linked = self.program.layout == "link"
        newest = self.out / "LATEST" if is_linked else max(self.out.glob("epoch-*"), key=key, default=None)
        return json.loads(newest.read_text()) if newest and newest.exists() else []

    def describe_directory(self):
        return {
            str(path.relative_to(self.out)): str(path.readlink()) if path.is_symlink() else path.stat().st_mode & 0o100
            for path in self.out.rglob("*")
        }

    def work(self, label):
        self.record("started", label)
        self.reach(f"{label} inside")
        return f"result of {label}"

    def call_step(self, label, name, function, *args):
        value = self.job.step(name, function, *args)
        self.record("stored", label)
        return value

    @operation
    def step(self, label):
        return self.call_step(label, "work", self.work, label)

    @operation
    def named_step(self, label):
        return self.call_step(label, f"work {label}", self.work, label)

    @operation
    def step_without_arguments(self, label):
        return self.call_step(label, "poll", lambda: self.work(label))

    @operation
    def typed_step(self, label):
        typed = self.job.step_options(returns=tuple[str, Decimal])
        value = typed.step("price", lambda item: (self.work(item), Decimal("2.50")), label)
        self.record("stored", label)
        return repr(value)

    @operation
    def failing_step(self, label):
        try:
            return self.job.step("parse", lambda item: int(self.work(item)), label)
        except ValueError as error:
            return str(error)

    @operation
    def nested_steps(self, label):
        return self.call_step(label, "outer", lambda: [self.step(f"{label}a"), self.wait(label), self.work(label)])

    @operation
    def equal_nested_steps(self, label):
        return self.call_step(label, "poll", lambda: [self.step_without_arguments(f"{label}a"), self.work(label)])

    @operation
    def inner_loop(self, label):
        """Run steps until the result of one ends the loop."""
        values = []
        while not values or not values[-1].endswith("/1"):
            values.append(self.step_without_arguments(f"{label}/{len(values)}"))
        return values

    @operation
    def concurrent_steps(self, label):
        async def work(item):
            await asyncio.sleep(0)
            return self.work(item)

        async def call(item):
            value = await self.job.step_async("fetch", work, item)
            self.record("stored", item)
            return value

        async def gather():
            return await asyncio.gather(call(f"{label}a"), call(f"{label}b"))

        return asyncio.run(gather())

    @operation
    def now(self, label):
        self.record("time", label, self.job.now().timestamp())

    @operation
    def sleep(self, _label):
        self.job.sleep(BRIEFLY)

    @operation
    def wait(self, label):
        self.record("waits", label)
        return self.job.wait_for("approve")

    @operation
    def wait_for_any(self, label):
        self.record("waits", label)
        return list(self.job.wait_for_any("approve", "reject"))

    @operation
    def wait_async(self, label):
        self.record("waits", label)
        return list(asyncio.run(self.job.wait_for_any_async("approve", "reject")))

    @operation
    def wait_in_vain(self, _label):
        try:
            return self.job.wait_for("never", timeout=BRIEFLY)
        except blixard.WaitTimedOut:
            return "timed out"

    @operation
    def child(self, label):
        self.record("child", label, self.job.submit(echo, label))

    @operation
    def keyed_child(self, label):
        self.record("child", label, self.job.child(label, echo, label))

    @operation
    def async_child(self, label):
        self.record("child", label, asyncio.run(self.job.submit_async(echo, label)))

    @operation
    def append(self, label):
        # The code before resume() runs again on the checkpoint's files, so it may only overwrite.
        name, mode = (label, "w") if label.startswith("before") else ("log", "a")
        with (self.out / name).open(mode) as file:
            file.write(label)

    @operation
    def append_to_open_file(self, label):
        if not label.startswith("before"):
            self.rows.write(label)

    @operation
    def script(self, label):
        (self.out / label / "empty").mkdir(parents=True, exist_ok=True)
        (self.out / label / "run.sh").write_text(label)
        (self.out / label / "run.sh").chmod(0o755)

    @operation
    def delete_old_files(self, label):
        if not label.startswith("before"):
            for path in sorted(self.out.glob("epoch-*"), key=os.path.getmtime)[:-1]:
                path.unlink()


def interrupt(interruption):
    match interruption.how:
        case "raise":
            raise Interrupted
        case "fail":
            raise blixard.NonRetryable("the test retries this job")
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "kill soon":  # The process dies inside the SDK, for example in the middle of a checkpoint.
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, interruption.delay)


def echo(label):
    return label


def generator(program, ledger):
    interpreter = Interpreter(blixard.current_job(), msgspec.convert(program, Program), ledger, Path("out"))
    try:
        yield from interpreter.run()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)  # A warm process goes on to other jobs.
    return interpreter.result


async def async_generator(program, ledger):
    for value in generator(program, ledger):
        yield value


def function(program, ledger):
    return finish(generator(program, ledger))


def read_inputs():
    return {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}


def pipeline(program, ledger, stages):
    """Run each stage in a child, pass its files to another child, and then run the workflow's own program."""
    app = blixard.App("drawn")
    results = []
    for stage, stage_ledger in stages:
        retry = blixard.RetryPolicy(retries=len(stage["interruptions"]), delay=0)
        child = app.job(retry=retry, allow_write=[Path(ledger).parent])(function).submit(stage, stage_ledger)
        files = app.job(input=[child])(read_inputs).submit()
        results.append([child.id, files.result()])
    return [function(program, ledger), results]


def finish(values):
    """Return the result of a generator that yields nothing."""
    try:
        raise AssertionError(next(values))
    except StopIteration as end:
        return end.value
