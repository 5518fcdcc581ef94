"""Random ordinary jobs, which run either on a real job's context or as plain Python."""

import asyncio
import contextvars
import json
import random
import zlib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from blixard.job.calls import run_blocking

GUIDE = ["named", "plain", "plain", "object", "object", "method", "handled", "flaky", "wait", "sleep"]
MISTAKES = ["closure", "changing", "file in a step", "no resume"]


def generate(dice, mistake):
    """Return the operations before, in and after a loop with checkpoints, and the loop's length."""

    def block(path, depth, allowed):
        return [operation(f"{path}{index}", depth, allowed) for index in range(dice.randint(1, 3))]

    def operation(path, depth, allowed):
        kind = dice.choice(["tasks", "tasks", "threads", "nested"]) if depth and dice.random() < 0.45 else None
        if kind is None:
            return dice.choice(GUIDE + ["file"] * ("n" not in path) + allowed * 5), path
        # A path has an "n" inside a step, and a "t" inside a task. Undetectable mistakes are left out.
        hidden = {"nested": "changing", "threads": "closure", "tasks": "closure" if "t" in path else ""}[kind]
        allowed = [each for each in allowed if each != hidden]
        if kind == "nested":
            return kind, path, block(f"{path}n", depth - 1, allowed)
        return kind, path, [block(f"{path}t{branch}", depth - 1, allowed) for branch in "abc"[: dice.randint(1, 3)]]

    allowed = [mistake] if mistake in MISTAKES[:-1] else []
    rounds = 0 if mistake == "changing" else dice.choice([2, 3] if mistake == "no resume" else [0, 0, 2, 3])
    return block("A", 2, allowed), block("B", 1, allowed), block("C", 1, allowed), rounds


class World:
    """What lies outside the job, and survives its attempts."""

    def __init__(self, *, has_faults):
        self.has_faults = has_faults
        self.effects = []
        self.awaited = set()
        self.outside = 0

    def work(self, label):
        self.effects.append(label)
        return label


class Item:
    def __init__(self, label):
        self.label = label

    def read(self, mirror):
        return mirror._world.work(self.label)

    async def read_async(self, mirror):
        await mirror._pause()
        return self.read(mirror)


class Mirror:
    def __init__(self, world, pause):
        self._world, self._pause, self.name = world, pause, "east"


class PlainJob:
    """A job's methods without any durability."""

    def __init__(self):
        self.received = Counter()

    def step(self, _name, function, *args):
        return function(*args)

    step_async = step

    def wait_for(self, name):
        self.received[name] += 1
        return self.received[name]

    def sleep(self, _seconds):
        pass

    def resume(self):
        pass

    checkpoint = resume


class Program:
    """One attempt. ``seed`` decides the order of its tasks and threads. A synchronous job never suspends ``main``."""

    def __init__(self, job, world, seed, output):
        self.job, self.world, self.dice, self.output = job, world, random.Random(seed), Path(output)
        self.mirror = Mirror(world, self.pause)

    async def main(self, tree, *, resumes, is_async):
        before, body, after, rounds = tree
        value = await self.run(before, "", is_async)
        if rounds and resumes:
            self.job.resume()
        state = self.output / "state"
        first, value = json.loads(state.read_text()) if state.exists() else (0, value)
        for number in range(first, rounds):
            value = await self.run(body, f"{value} {number}", is_async)
            state.write_text(json.dumps([number + 1, value]))
            self.job.checkpoint()
        value = await self.run(after, value, is_async)
        return [value, sorted(path.name for path in self.output.iterdir())]

    async def pause(self):
        for _ in range(self.dice.choice([0, 0, 1, 5, 20])):
            await asyncio.sleep(0)

    async def run(self, block, value, is_async):
        for kind, path, *blocks in block:
            if is_async:
                await self.pause()
            label = f"{path}-{zlib.crc32(value.encode()):x}"
            method = self.run_blocks if blocks else self.run_leaf
            value = f"{label} {await method(kind, path, label, is_async, *blocks)}"
        return value

    async def run_blocks(self, kind, path, label, is_async, blocks):
        async def gather():
            return await asyncio.gather(*(self.run(block, label, True) for block in blocks))

        def run_sync(block):
            return run_blocking(self.run(block, label, False))

        if kind == "tasks":
            return await gather() if is_async else asyncio.run(gather())
        if kind == "nested" and is_async:
            return await self.job.step_async(path, lambda _: self.run(blocks, label, True), label)
        if kind == "nested":
            return self.job.step(path, lambda _: run_sync(blocks), label)
        results = {}
        for index in self.dice.sample(range(len(blocks)), len(blocks)):  # One at a time, so that a seed repeats.
            with ThreadPoolExecutor(1) as pool:
                results[index] = pool.submit(contextvars.copy_context().run, run_sync, blocks[index]).result()
        return sorted(results.items())

    async def run_leaf(self, kind, path, label, is_async):
        match kind:
            case "wait":
                self.world.awaited.add(path)
                return self.job.wait_for(path)
            case "sleep":
                return self.job.sleep(10)
            case "file":
                return (self.output / label).touch()
            case "method" if is_async:
                return await self.job.step_async("method", Item(label).read_async, self.mirror)
            case "method":
                return self.job.step("method", Item(label).read, self.mirror)
        name, function, *args = self.describe_step(kind, label)

        async def call(*args):
            await self.pause()
            return function(*args)

        try:
            return await self.job.step_async(name, call, *args) if is_async else self.job.step(name, function, *args)
        except KeyError as error:
            return error.args

    def describe_step(self, kind, label):
        work = self.world.work
        return {
            "named": (label, lambda: work(label)),
            "plain": ("work", work, label),
            "object": ("read", lambda item: work(item.label), Item(label)),
            "handled": ("look up", {}.__getitem__, label),
            "flaky": ("work", self.fail_once, label),
            "closure": ("work", lambda: work(label)),
            "changing": ("work", work, f"{label} {self.world.outside}"),
            "file in a step": ("save", self.save, label),
        }[kind]

    def fail_once(self, label):
        is_first = label not in self.world.effects
        self.world.work(label)
        if is_first and self.world.has_faults:
            raise ConnectionError(label)
        return label

    def save(self, label):
        (self.output / label).touch()
        return self.world.work(label)
