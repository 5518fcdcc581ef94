"""Random programs that write to a stream. Each returns the output of the calls that counted."""

import asyncio
import itertools
import random
from typing import NamedTuple

import msgspec

from blixard.domain.job_io.job_call import YieldedValue
from blixard.job.context import get_steps


class Node(NamedTuple):
    kind: str
    name: str
    body: tuple = ()
    varies: bool = False


class Program(NamedTuple):
    """``parts`` are histories, or else a prelude and the iterations between checkpoints."""

    form: str
    parts: list
    is_steady: bool
    is_sequential: bool


def draw_program(rng: random.Random) -> Program:
    form = rng.choice(["plain", "plain", "continues", "resumes"])
    is_steady, is_sequential = rng.random() < 0.25, rng.random() < 0.5
    numbers = itertools.count()

    def draw(owner, depth, kinds):
        kind, name = rng.choice(kinds), f"{owner}/{next(numbers)}"
        if kind in {"emit", "yield", "optional", "sleep", "fail"}:
            return Node(kind, name, varies=not is_steady and rng.random() < 0.4)
        if kind == "together":
            return Node(kind, name, tuple(draw(name, depth, ["step"]) for _ in range(rng.randint(2, 3))))
        # A suspension would abandon the steps beside it.
        may_nest = (kind == "step" or (kind == "retried" and not is_steady)) and depth < 2 and kinds != ["step"]
        inner = ["emit", "emit", "optional"] + (["step", "sleep"] if may_nest else [])
        return Node(kind, name, tuple(draw(name, depth + 1, inner) for _ in range(rng.randint(0, 4))))

    kinds = ["emit", "emit", "yield", "optional", "step", "step", "retried", "caught", "sleep", "fail"]
    kinds += [] if is_sequential else ["together", "together", "owner"]
    count = 1 if form == "plain" else 3
    parts = [[draw("", 0, kinds) for _ in range(rng.randint(1, 9 // count))] for _ in range(count)]
    if form == "plain" and not is_steady:
        parts[0].append(draw("", 0, ["abandoned"]))
    return Program(form, parts, is_steady, is_sequential)


def make_program(*nodes, is_steady=False):
    return Program("plain", [list(nodes)], is_steady=is_steady, is_sequential=True)


_STORED_THEN_FAILED = (Node("step", "/1", (Node("emit", "/1/2"),)), Node("fail", "/3"))
NARROW_PROGRAMS = {
    "a retried step before a stored one": make_program(
        Node("caught", "/0", (Node("emit", "/0/4", varies=True),)), *_STORED_THEN_FAILED
    ),
    "a changed value before a stored step": make_program(Node("changed", "/0"), *_STORED_THEN_FAILED),
    "a try that passes in a replay": make_program(
        Node("flaky", "/0", (Node("step", "/0/1", (Node("emit", "/0/1/2", varies=True),)),))
    ),
    "a retry that repeats its values": make_program(
        Node("retried", "/0", (Node("emit", "/0/1"), Node("sleep", "/0/2"), Node("emit", "/0/3"))), is_steady=True
    ),
    "checkpoints inside a step": make_program(Node("training", "/0")),
}
"""Only a crash at one particular message tests their rules, which random programs seldom meet."""


class Failed(Exception):
    """Carries the output of the step that raises it."""


class World:
    """What lasts between attempts, apart from the job's history."""

    def __init__(self, rng):
        self.rng = rng
        self.runs = itertools.count()
        self.has_failed = set()
        self.finished_owners = {}
        self.trained = []


class Run:
    """One attempt. A value is ``OWNER/NUMBER:VERSION``."""

    def __init__(self, job, world, program):
        self.job, self.world, self.program = job, world, program

    async def run_all(self, nodes):
        return [value for node in nodes for value in await getattr(self, f"run_{node.kind}")(node)]

    def draw_value(self, node):
        return f"{node.name}:{next(self.world.runs) if node.varies else ''}"

    async def run_emit(self, node):
        self.job.emit(value := self.draw_value(node))
        await asyncio.sleep(0)
        return [value]

    async def run_optional(self, node):
        return [] if node.varies and self.world.rng.random() < 0.6 else await self.run_emit(node)

    async def run_yield(self, node):
        value, position = self.draw_value(node), get_steps(self.job).stream.take_position()
        self.job.ask("yield", YieldedValue(position, msgspec.Raw(msgspec.json.encode(value))))
        return [value]

    async def run_sleep(self, node):
        self.job.sleep(1)
        return []

    async def run_fail(self, node):
        if node.name not in self.world.has_failed:
            self.world.has_failed.add(node.name)
            raise ConnectionError
        return []

    async def run_step(self, node):
        return await self.job.step_async(node.name, lambda: self.run_all(node.body))

    async def run_together(self, node):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.run_step(step)) for step in node.body]
        return [value for task in tasks for value in task.result()]

    async def run_retried(self, node):
        tries = itertools.count()

        async def try_once():
            output = await self.run_all(node.body)
            if next(tries) == 0:
                raise ConnectionError
            return output

        return await self.job.step_options(retries=1).step_async(node.name, try_once)

    async def run_flaky(self, node):
        async def try_once():
            output = await self.run_all(node.body)
            return output + await self.run_fail(node)

        return await self.job.step_options(retries=1).step_async(node.name, try_once)

    async def run_changed(self, node):
        self.job.emit(value := f"{node.name}:{len(self.world.has_failed)}")
        return [value]

    async def run_training(self, node):
        async def train():
            for epoch in range(len(self.world.trained), 3):
                output = await self.run_emit(Node("emit", f"{node.name}/{epoch}", varies=True))
                self.job.checkpoint()
                self.world.trained += output
            return self.world.trained

        self.job.resume()
        return await self.job.step_async(node.name, train)

    async def run_caught(self, node):
        async def fail():
            raise Failed(await self.run_all(node.body))

        try:
            await self.job.step_async(node.name, fail)
        except Failed as error:
            return error.args[0]

    async def run_abandoned(self, node):
        """A step that only an attempt which then fails reaches."""
        if node.name not in self.world.has_failed:
            await self.run_step(node)
            await self.run_fail(node)
        return []

    async def run_owner(self, node):
        """A unit of work whose results are stored elsewhere, as a graph's own checkpointer does."""
        if node.name not in self.world.finished_owners:
            async with self.job.stream_owner(node.name):
                output = await self.run_all(node.body)
            self.world.finished_owners[node.name] = output
        return self.world.finished_owners[node.name]
