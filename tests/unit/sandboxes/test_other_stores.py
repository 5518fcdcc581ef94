"""A worker deletes no working copy for a store that does not own it."""

import datetime as dt
from unittest import mock

import pytest

from blixard.protocol import boxes
from tests.support.memory_fleet import NAMESPACE, list_intact, open_fleet

YEAR = dt.timedelta(days=365)


@pytest.fixture
async def fleet(tmp_path):
    async with open_fleet(tmp_path) as fleet:
        await fleet.workers["two"].kill()
        await switch(fleet, "store_production")
        yield fleet


async def switch(fleet, store_id):
    """Restart the worker, and let it find the same rows under this ID."""
    await fleet.workers["one"].kill()
    fleet.plane.cluster.find_store_id = lambda: store_id
    await fleet.workers["one"].connect()


async def create_paused(fleet):
    box = await fleet.create()
    await fleet.write(box, "saved")
    await fleet.pause(box)
    return box


def list_files(fleet, box):
    return list_intact(fleet.directory / "one" / box / "work")


@pytest.mark.parametrize(
    ("stores", "is_kept"),
    [
        (["store_production", "store_empty"], True),
        (["store_production", ""], True),
        (["", "store_empty"], True),
        (["store_production", "store_production"], False),
        (["", "store_production", "store_production"], False),
    ],
)
async def test_only_the_owner_expires_an_unknown_copy(fleet, stores, is_kept, caplog):
    await switch(fleet, stores[0])
    box = await create_paused(fleet)
    await switch(fleet, stores[-2])
    records = fleet.workers["one"].host.records
    records.find_by_id(box).used_at -= YEAR
    records.save(records.find_by_id(box))
    await fleet.rows.abandon(box)
    await switch(fleet, stores[-1])
    await fleet.workers["one"].settle()
    assert bool(list_files(fleet, box)) == is_kept
    assert caplog.text.count(f"rm -r {records.path(box)}") == is_kept


@pytest.mark.parametrize("how", ["delete", "namespace", "expiry"])
async def test_a_copied_store_leaves_unsaved_files(fleet, how):
    box = await create_paused(fleet)
    await fleet.write(box, "unsaved")
    fleet.back_up()
    await switch(fleet, "store_staging")
    if how == "delete":
        await fleet.call(boxes.DELETE_SANDBOX, box)
    elif how == "namespace":
        await fleet.router.delete_all(NAMESPACE)
    else:
        await fleet.rows.end(await fleet.rows.get(box), "expired", is_requested=False)
    await fleet.workers["one"].settle()
    await fleet.restore()
    await switch(fleet, "store_production")
    assert list_intact(await fleet.resume(box)) == {"saved", "unsaved"}


async def test_a_restored_store_owns_what_it_has_run(fleet):
    box = await create_paused(fleet)
    fleet.back_up()
    await fleet.write(box, "newer")
    await fleet.restore()
    await switch(fleet, "store_restored")
    assert list_intact(await fleet.resume(box)) == {"saved", "newer"}
    await fleet.call(boxes.DELETE_SANDBOX, box)
    assert not list(fleet.directory.glob(f"one/*{box}*"))


async def test_a_foreign_copy_is_reported_and_never_replaced(fleet):
    box = await create_paused(fleet)
    fleet.back_up()
    await fleet.write(box, "newer")
    await fleet.restore()
    await fleet.workers["two"].connect()
    await fleet.resume(box)
    await fleet.pause(box)
    await fleet.workers["two"].kill()
    await switch(fleet, "store_staging")
    assert [alert.code for alert in await fleet.plane.alerts.find(NAMESPACE)] == ["sandbox_outdated"]
    assert list_intact(await fleet.resume(box)) == {"saved"}
    with mock.patch("time.time", return_value=2**40):
        fleet.workers["one"].host.records.delete_expired()
    (kept,) = fleet.directory.glob("one/foreign_*/work")
    assert list_intact(kept) == {"saved", "newer"}
