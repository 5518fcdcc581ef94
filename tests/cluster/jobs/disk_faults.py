"""Takes disks away from a cluster, or rolls them back, as ``disk_plan.py`` describes."""

from __future__ import annotations

import asyncio
import functools
import itertools
import random
import shutil
import time
from pathlib import Path

import msgspec
import psutil

import blixard
from tests.cluster.jobs.checker import find_differences
from tests.cluster.jobs.disk_plan import DAMAGES, Fork, Loss
from tests.cluster.jobs.load import SPEC
from tests.cluster.jobs.machine import Machine
from tests.cluster.jobs.plant import DIVERGENCE, Plant, read
from tests.waiting import PATIENCE, until_async

BRANCH_COMMITS = 150


class DiskFaults:
    def __init__(self, site: Plant, chance: random.Random) -> None:
        self._site = site
        self._chance = chance
        self._numbers = itertools.count()

    async def upgrade(self, node: Machine) -> None:
        await node.kill()
        node.previous_release = None
        await node.start()

    async def lose(self, loss: Loss, write) -> None:
        """Damage disks, and bring every node back. ``write`` waits until more jobs have been acknowledged."""
        victims = await self._choose_victims(loss.victim)
        others = [node for node in self._site.nodes if node not in victims]
        self._chance.shuffle(others)
        copies = {node: await self._copy_disk(node) for node in victims if "rollback" in loss.damage}
        # Beside a learner, three nodes have two voters, which need each other.
        if loss.others == "one lacks writes" and loss.victim != "learner":
            await others[0].kill()
        await write()
        recoveries = await self._disturb(loss, victims, others)
        for node in victims:
            if loss.damage not in {"database", "rollback"}:
                node.forbid(f"engine starts as {node.node_id}.")
            if node in copies:
                _roll_back(node, copies[node])
            if DAMAGES[loss.damage]:
                node.erase(DAMAGES[loss.damage])
            node.previous_release = None
        stopped = [node for node in self._site.nodes if not node.is_running]
        recoveries += [functools.partial(self._launch, node, rebuilds=loss.rebuilds) for node in stopped]
        self._chance.shuffle(recoveries)
        if loss.interruption:
            (self._site.switches / loss.interruption[0]).touch()
        for index, recover in enumerate(recoveries):
            await asyncio.sleep(self._chance.uniform(0, loss.longest_gap) if index else 0)  # sleep: part of the fault
            await recover()
        if loss.interruption:
            await self._interrupt(*loss.interruption, victims[0])

    async def _choose_victims(self, kind: str) -> list[Machine]:
        nodes = self._site.nodes
        leader = await self._site.find_leader()
        follower = self._chance.choice([node for node in nodes[1:] if node is not leader])
        newest = max(nodes, key=lambda node: node.node_id)
        if kind == "learner" or (kind == "readmitted" and newest.node_id == len(nodes)):
            await self._readmit(follower, stays_learner=kind == "learner")
            return [follower]
        if kind == "leader" and leader.node_id == 1:  # Node 1 has a turn of its own.
            leader = await self._site.make_leader(follower)
        two = self._chance.sample([node for node in nodes if node.node_id != 1], 2)
        single = {"node 1": nodes[0], "leader": leader, "follower": follower, "readmitted": newest}
        return two if kind == "two" else [single[kind]]

    async def _readmit(self, node: Machine, *, stays_learner: bool) -> None:
        if stays_learner:
            (self._site.switches / "no promotion").touch()
        await node.kill()
        node.forbid(f"engine starts as {node.node_id}.")
        node.erase("store")
        await self.upgrade(node)
        if stays_learner:
            assert (await node.status())["state"] == "learner"
        else:
            await self._site.wait_until_whole()

    async def _disturb(self, loss: Loss, victims: list[Machine], others: list[Machine]) -> list:
        """Kill the victims and disturb the others. Return what ends the disturbance, apart from restarts."""
        down = {"one down": others[:1], "one lacks writes": others, "all down": others}.get(loss.others, [])
        await asyncio.gather(*(node.kill() for node in (*victims, *down)))
        (self._site.switches / "no promotion").unlink(missing_ok=True)
        if loss.others == "one paused":
            others[0].pause()
            return [functools.partial(asyncio.to_thread, others[0].resume)]
        if loss.others == "one cut off":
            await self._site.network.isolate(others[0].host)
            return [self._site.network.heal]
        return []

    async def _launch(self, node: Machine, *, rebuilds: bool = False) -> None:
        if node.previous_release and not _has_same_schema(node.previous_release / "blixard"):
            node.previous_release = None  # It would reject the migrated store.
        if rebuilds and (node.store / "running").exists():
            (node.store / "running").write_text("")  # as after a reboot
        await node.launch()

    async def _interrupt(self, step: str, target: str, victim: Machine) -> None:
        def find_frozen() -> Machine | None:
            trapped = (node for node in self._site.nodes if self._get_trap(node).exists())
            return next((node for node in trapped if _is_frozen(node)), None)

        frozen = await until_async(find_frozen, f"a node has done the step {step!r}")
        self._get_trap(frozen).unlink()
        node = victim if target == "victim" else await self._find_last_leader(frozen)
        await node.kill()
        if node is not frozen:
            frozen.resume()
        await self._launch(node)

    def _get_trap(self, node: Machine) -> Path:
        return self._site.switches / f"frozen-{node.process.pid}"

    async def _find_last_leader(self, frozen: Machine) -> Machine:
        for node in self._site.nodes:
            status = None if node is frozen else await node.try_call("status")
            if status and status["state"] == "leader":
                return node
        return frozen

    async def _copy_disk(self, node: Machine) -> Path:
        copy = self._site.directory / f"copy-{next(self._numbers)}"
        node.pause()
        await until_async(lambda: _is_frozen(node))
        await asyncio.to_thread(shutil.copytree, node.data_dir, copy, ignore=shutil.ignore_patterns("*.sock"))
        node.resume()
        return copy

    # Rollbacks that keep the store

    async def roll_back(self, rollback: Loss | Fork) -> list[str]:
        """Apply the fault, and return what is wrong afterwards. If nothing is, repair the cluster by the manual."""
        for node in self._site.nodes:
            del node.forbidden[DIVERGENCE]
            del node.forbidden["panicked"]  # The engine asserts what a rollback breaks.
            if node.previous_release:
                await self.upgrade(node)
        if isinstance(rollback, Fork):
            await self._fork(rollback)
        else:
            await self.lose(rollback, self.submit)
        if faults := await self._find_silent_divergence():
            return faults
        for node in self._site.nodes:
            if node.is_quarantined:
                await node.kill()
                node.erase("store")
                await node.launch()
        await self._site.wait_until_whole()
        return find_differences(await self._site.digests())

    async def submit(self, through: Machine | None = None) -> str:
        """Submit a job until it is acknowledged, and return its ID."""
        job = f"disk-{next(self._numbers)}"
        request = {"spec": msgspec.to_builtins(SPEC), "jobs": [{"id": job}]}
        doors = itertools.cycle([through] if through else self._site.nodes)
        await until_async(lambda: next(doors).try_call("submit", request=request), f"{job} is acknowledged")
        return job

    async def _fork(self, fork: Fork) -> None:
        site = self._site
        minority = await site.find_leader()  # A rolled-back leader would continue its term, which is another fault.
        majority = [node for node in self._chance.sample(site.nodes, len(site.nodes)) if node is not minority]
        witnesses = majority[: len(site.nodes) // 2]
        copies = {node: await self._copy_disk(node) for node in witnesses}
        await asyncio.gather(*(node.kill() for node in majority if node not in witnesses))
        only_copy = await self.submit(minority)
        await _write_until(minority, minority.read_commit() + BRANCH_COMMITS)
        await asyncio.gather(*(node.kill() for node in site.nodes))
        length = minority.read_commit()
        for node in witnesses:
            _roll_back(node, copies[node])
        blindfold = site.switches / "never compares"
        is_defective = blindfold.exists()
        if fork.minority != "returns":  # It rejoins unnoticed, as under a release that does not compare.
            blindfold.touch()
        await asyncio.gather(*(node.start() for node in majority))
        await self.submit()
        await _write_until(majority[0], {"longer": 0, "equal": length, "shorter": length + 50}[fork.branch])
        async with asyncio.TaskGroup() as group:
            loads = [group.create_task(self._keep_submitting()) for _ in range(fork.is_loaded)]
            await self._launch(minority, rebuilds=fork.rebuilds and fork.minority == "returns")
            await until_async(lambda: minority.is_ready or minority.is_quarantined, "the minority is back")
            if fork.minority == "leads":
                # An engine that has applied more entries than the leader has can panic. It must stop all the same.
                elections = group.create_task(site.make_leader(minority))
                await until_async(lambda: elections.done() or "panicked" in minority.log, patience=5 * PATIENCE)
                elections.cancel()
                await asyncio.gather(*map(self.submit, majority))
            if not is_defective:
                blindfold.unlink(missing_ok=True)
                await self._await_quarantine(minority, majority, only_copy)
            for load in loads:
                load.cancel()

    async def _await_quarantine(self, minority: Machine, majority: list[Machine], only_copy: str) -> None:
        await until_async(lambda: minority.is_quarantined, "the minority stops")
        stopped_at = time.monotonic()

        async def refuses() -> bool:
            return await minority.try_call("status") is None

        await until_async(refuses)
        await asyncio.gather(*(read(node, "SELECT 1") for node in majority))
        print(f"the majority read again after {time.monotonic() - stopped_at:.1f} s")
        assert not any(node.is_quarantined for node in majority)
        assert minority.query(f"SELECT count(*) FROM jobs WHERE id = '{only_copy}'") == 1

    async def _keep_submitting(self) -> None:
        while True:
            await self.submit()
            await asyncio.sleep(0.05)  # sleep: the rate of the load

    async def _find_silent_divergence(self) -> list[str]:
        nodes = self._site.nodes

        async def have_compared() -> bool:
            return all([node.is_quarantined or await node.try_call("compare") is not None for node in nodes])

        await self.submit()
        for _ in range(2):  # The first round writes the marks.
            await until_async(have_compared, "all nodes have compared their histories")
        serving = [node for node in nodes if not node.is_quarantined]
        await asyncio.gather(*map(self.submit, serving))

        async def is_reported() -> bool:
            return "node_diverged" in (await serving[0].try_call("alerts") or ())

        if serving != nodes:
            await until_async(is_reported, "the stopped node is reported")
        return find_differences(await self._site.digests())


async def _write_until(node: Machine, commit: int) -> None:
    async def has_arrived() -> bool:
        await node.try_call("write", sql="SELECT 1", times=commit - node.read_commit())
        return node.read_commit() >= commit

    await until_async(has_arrived, f"{node.name} has commit {commit}")


def _roll_back(node: Machine, copy: Path) -> None:
    node.erase("*")
    shutil.copytree(copy, node.data_dir, dirs_exist_ok=True)
    shutil.rmtree(copy)


def _is_frozen(node: Machine) -> bool:
    return psutil.Process(node.process.pid).status() == psutil.STATUS_STOPPED


def _has_same_schema(package: Path) -> bool:
    schema = "core/storage/schema.sql"
    return (package / schema).read_text() == (Path(blixard.__file__).parent / schema).read_text()
