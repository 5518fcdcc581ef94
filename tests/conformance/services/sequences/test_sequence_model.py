"""A failure prints its history, in which ``j3[a]*['j1']`` is a workflow with the key ``a`` that depends on ``j1``."""

from collections import Counter

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from tests.conformance.services.conftest import STORES, make_store
from tests.conformance.services.life_cycle.rules import check_empty
from tests.conformance.services.sequences.user import User
from tests.conformance.services.sequences.worker import Worker
from tests.conformance.services.sequences.world import DAY, NAMESPACES, TABLES, World
from tests.seeds import seeded

STEPS = 150
MAX_UNFINISHED = 15
"""With more jobs than this, a history submits none, so that its sequences keep moving."""
CI_SEEDS = {
    0: "a retry would create a cycle",
    12: "a job needs the place of a waiting workflow",
    60: "a cancelled job is deleted before its child is cancelled",
    97: "a reopened descendant is the first of its sequence",
}


@pytest.fixture(params=STORES)
async def plane(request, tmp_path, clock):
    config = ControlPlaneConfig(data_dir=tmp_path, lease_seconds=1e9)
    stores = make_store(request.param, tmp_path), LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    plane = build_control_plane(*stores, config, clock)
    await plane.open()
    await plane.namespaces.add(*NAMESPACES)
    yield plane
    await plane.close()


def limit_pages(plane, size):
    """Make bulk operations take several steps."""
    list_page = plane.queries.list_id_page

    def list_small_page(namespace, where, *, limit, **options):
        return list_page(namespace, where, limit=min(limit, size), **options)

    plane.queries.list_id_page = list_small_page


async def act(world, user, worker):
    """Perform one action. The numbers are the weights of the actions."""
    additions = Counter({user.submit: 12, user.resubmit: 1, user.map: 2, user.rerun: 1, worker.submit_children: 3})
    additions.update({user.follow_map: 2})
    actions = Counter({worker.claim: 24, worker.finish: 28, worker.restart: 1})
    actions.update({user.cancel: 4, user.cancel_workflow: 4, user.retry: 4, user.retry_pipeline: 2, user.inspect: 5})
    actions.update({user.retry_matching: 2, user.cancel_matching: 1, user.move_matching: 1, user.delete_matching: 1})
    actions.update({world.crash: 2, world.pass_time: 8, world.prune: 1})
    if len(world.model.list_unfinished()) < MAX_UNFINISHED:
        actions += additions
    await world.chance.choice(list(actions.elements()))()


async def drain(world, user, worker):
    """Let every job finish, and retention delete it."""
    while world.model.list_unfinished():
        await world.maintain(2 * DAY)
        await worker.work()
        unfinished = world.model.list_unfinished()
        before = [job.state for job in unfinished]
        await world.maintain(2 * DAY)
        await worker.work()
        if unfinished and before == [job.state for job in unfinished]:
            # Only a user can end a cycle.
            await user.inspect()
            await user.cancel_job(world.chance.choice(world.model.list_deadlocked()))
    await world.prune(100 * DAY)
    counts = {table: await world.plane.database.read(Statement("any", f"SELECT 1 FROM {table}")) for table in TABLES}
    check_empty([table for table, rows in counts.items() if rows])


@pytest.mark.parametrize(
    "seed", [seed if seed in CI_SEEDS else pytest.param(seed, marks=pytest.mark.release) for seed in range(200)]
)
async def test_histories_follow_the_rules(plane, clock, seed):
    world = World(plane, clock, seeded(seed))
    user = User(world)
    worker = Worker(world)
    limit_pages(plane, world.chance.choice([1, 2, 1000]))
    try:
        await world.set_limits()
        await worker.restart()
        for _ in range(STEPS):
            await act(world, user, worker)
        await drain(world, user, worker)
    except Exception as error:
        error.add_note("\n".join(world.lines))
        raise
    print(dict(world.model.seen))
    assert world.model.seen["started"]
