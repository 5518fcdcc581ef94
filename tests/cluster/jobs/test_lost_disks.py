"""Jobs on a cluster whose nodes lose their disks, or are rolled back. Every run checks that:

1. no acknowledged job is lost, unless a rolled-back node kept its store;
2. no engine runs under a number whose log was lost, and no former sole voter leads alone;
3. the serving nodes have equal tables and accept jobs, and a node that has stopped is reported;
4. no node finds a divergence without a rollback.

``BLIXARD_TEST_SEED`` draws other plans.
"""

from __future__ import annotations

import pytest

from tests.cluster.jobs.checker import summarise
from tests.cluster.jobs.disk_faults import DiskFaults
from tests.cluster.jobs.disk_plan import STEPS, Fork, Loss, Plan, draw_plan
from tests.cluster.jobs.load import Load
from tests.cluster.jobs.plant import Plant, finish
from tests.seeds import seeded
from tests.waiting import until_async

pytestmark = pytest.mark.timeout(900)
SNAPSHOT_ENTRIES = 2_000


async def run(directory, plan, chance, defect=""):
    print(plan)
    site = Plant(directory, defect=defect, entries_until_snapshot=SNAPSHOT_ENTRIES if plan.has_snapshot else 10**9)
    faults = DiskFaults(site, chance)
    try:
        await site.start(plan.nodes, age=plan.age, is_previous_release=plan.old_nodes > 0)
        if plan.has_snapshot:
            await take_snapshot(await site.find_leader())
        broken = await run_losses(site, faults, plan, chance)
        if plan.rollback and not broken:
            broken = await faults.roll_back(plan.rollback)
        assert not broken, summarise(broken)
    finally:
        await site.stop()


async def take_snapshot(leader):
    async def has_purged():
        await leader.try_call("write", sql="SELECT 1", times=100)
        return (await leader.status())["purged"]

    await until_async(has_purged, "a snapshot replaces the log", progress=leader.read_commit)


async def run_losses(site, faults, plan, chance):
    load = Load(site.nodes, chance.getrandbits(32), rest=0.5)

    async def write():
        before = len(load.history.acknowledged)
        while len(load.history.acknowledged) < before + 50:
            await load.wait_for(10)

    load.start()
    try:
        for node in site.nodes[: -plan.old_nodes]:
            await faults.upgrade(node)
        for loss in plan.losses:
            await faults.lose(loss, write)
            await site.wait_until_whole()
        await write()
        load.rest = 0.0
        return await finish(site, load)
    finally:
        await load.cancel()


async def test_lost_store_and_rollback(tmp_path):
    plan = Plan(
        losses=(Loss("store", "node 1", "one lacks writes"),), rollback=Fork("longer", "returns", rebuilds=True)
    )
    await run(tmp_path, plan, seeded())


@pytest.mark.release
@pytest.mark.parametrize("seed", range(20))
async def test_drawn_plan(tmp_path, seed):
    chance = seeded(seed)
    await run(tmp_path, draw_plan(chance), chance)


@pytest.mark.release
@pytest.mark.parametrize("target", ["victim", "leader"])
async def test_kill_after_each_step(tmp_path, target):
    losses = tuple(Loss("log", "node 1", "healthy", interruption=(step, target)) for step in STEPS)
    await run(tmp_path, Plan(losses=losses, rollback=Fork("longer", "leads")), seeded())


@pytest.mark.release
@pytest.mark.parametrize(
    ("defect", "plan", "finding"),
    [
        ("keeps its number", Plan(losses=(Loss("store", "follower", "one lacks writes"),)), "engine starts as"),
        ("never compares", Plan(rollback=Fork("equal", "returns")), "is not that of"),
    ],
    ids=["number", "comparison"],
)
async def test_defect_is_caught(tmp_path, defect, plan, finding):
    with pytest.raises(AssertionError, match=finding):
        await run(tmp_path, plan, seeded(), defect)
