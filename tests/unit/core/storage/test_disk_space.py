"""The reserve, the alerts and the ways to shrink a store. ``cluster/test_full_disk.py`` uses disks that really fill."""

import json
import os
import shutil
import uuid
from contextlib import closing
from types import SimpleNamespace

import apsw
import pytest

from blixard.cli.main import run_command_line
from blixard.core.services import disk_space
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.dispatch.placement import RELOAD_SECONDS
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.free_pages import count_pages
from blixard.core.storage.hiqlite.disk import DATABASE, delete_stale_snapshots, measure_disk
from blixard.core.storage.recovery.compaction import compact_database
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.delivery import DeliverySource
from blixard.domain.schedule import Schedule, Timing
from blixard.domain.trigger import Trigger
from blixard.errors import Conflict, StoreFull
from blixard.protocol.schedules import PutScheduleRequest
from blixard.protocol.system import RemoveJobsRequest
from blixard.protocol.triggers import PutTriggerRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, make_spec, submit
from tests.support.triggers import SECRET, deliver

pytestmark = pytest.mark.integration

MIB = 1 << 20
RESERVE = 2 * MIB


@pytest.fixture
def disk(monkeypatch):
    usage = SimpleNamespace(total=100_000 * MIB, free=50_000 * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(disk_space, "RECHECK_SECONDS", 0)
    return usage


@pytest.fixture
def old_file(tmp_path):
    """Create the database as releases up to 0.4 did, without the ability to shrink."""
    with closing(apsw.Connection(str(tmp_path / "blixard.db"))) as connection:
        connection.pragma("journal_mode", "WAL")


@pytest.fixture
async def plane(tmp_path, disk):
    config = ControlPlaneConfig(data_dir=tmp_path, disk_reserve=RESERVE)
    database = SqliteDatabase(tmp_path / "blixard.db")
    blobs = LocalBlobStore(tmp_path / "blobs")
    plane = build_control_plane(database, blobs, LocalLogStore(tmp_path / "logs"), config, FakeClock())
    await plane.open()
    yield plane
    await plane.close()


async def list_alerts(plane):
    return [alert.code for alert in await plane.alerts.find(NAMESPACE) if alert.code.startswith("disk")]


async def add_and_delete_jobs(plane):
    ids = await submit(plane, 60, arguments=["x" * 60_000])
    for job_id in ids:
        await plane.commands.cancel_job(NAMESPACE, job_id)
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=ids))
    await plane.database.checkpoint()


async def add_schedule(plane, name):
    schedule = Schedule(spec=make_spec(name, queue=name), timing=Timing(every=3600))
    await plane.schedules.put(NAMESPACE, name, PutScheduleRequest(schedule=schedule))


async def test_the_reserve_refuses_jobs_but_not_outcomes(plane, disk, tmp_path):
    (job_id,) = await submit(plane)
    assert await list_alerts(plane) == []
    assert not (tmp_path / "ballast").exists()
    disk.free = 500 * MIB
    assert await list_alerts(plane) == ["disk_low"]
    assert (tmp_path / "ballast").stat().st_size == RESERVE // 2

    disk.free = RESERVE // 4
    assert await list_alerts(plane) == ["disk_full"]
    with pytest.raises(StoreFull, match=r"storage\.reserve"):
        await submit(plane)
    worker = ScriptedWorker(plane)
    await worker.register()
    await worker.finish(await worker.claim_one())
    assert (await plane.queries.job(NAMESPACE, job_id)).state == "completed"
    await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[job_id]))
    assert not (tmp_path / "ballast").exists()


async def test_a_small_disk_has_a_smaller_reserve(plane, disk):
    disk.total = RESERVE
    disk.free = RESERVE // 3
    assert await submit(plane)


async def test_a_tick_waits_for_space(plane, disk):
    await add_schedule(plane, "report")
    plane.clock.advance(3600)
    disk.free = 0
    with pytest.raises(StoreFull):
        await plane.maintenance.run_once()
    disk.free = 500 * MIB
    await plane.maintenance.run_once()
    view = await plane.schedules.show(NAMESPACE, "report")
    assert (view.fired, view.skipped) == (1, 0)


async def test_a_tick_waits_at_the_class_cap_and_delays_no_other(plane):
    plane.workers._placement._max_classes = 1
    (waiting,) = await submit(plane, spec=make_spec(queue="second"))
    for name in ("first", "second"):
        await add_schedule(plane, name)
        plane.clock.advance(1)
    plane.clock.advance(3600)
    with pytest.raises(StoreFull, match="MAX_CLASSES"):
        await plane.maintenance.run_once()
    second = await plane.schedules.show(NAMESPACE, "second")
    assert second.fired == 1
    for job_id in (waiting, second.last_job):
        await plane.commands.cancel_job(NAMESPACE, job_id)
    plane.clock.advance(RELOAD_SECONDS)
    await plane.maintenance.run_once()
    first = await plane.schedules.show(NAMESPACE, "first")
    assert (first.fired, first.skipped) == (1, 0)


async def test_a_refused_message_can_be_redelivered(plane, disk):
    trigger = Trigger(source=DeliverySource.STANDARD, spec=make_spec())
    view = (await plane.triggers.put(NAMESPACE, "paid", PutTriggerRequest(trigger=trigger, secret=SECRET))).trigger
    disk.free = 0
    with pytest.raises(StoreFull):
        await deliver(plane, view.id, "message")
    assert [each.outcome for each in await plane.triggers.deliveries(NAMESPACE, "paid")] == ["failed"]
    disk.free = 500 * MIB
    reply = await deliver(plane, view.id, "message")
    assert (await plane.queries.job(NAMESPACE, reply.job)).state == "pending"
    assert [each.outcome for each in await plane.triggers.deliveries(NAMESPACE, "paid")] == ["started", "failed"]


async def test_maintenance_shrinks_the_file(plane, tmp_path):
    await add_and_delete_jobs(plane)
    before = (tmp_path / "blixard.db").stat().st_size
    await plane.maintenance.find(disk_space.DiskSpaceService).run_once()
    assert (tmp_path / "blixard.db").stat().st_size < before - 3 * MIB


async def test_new_jobs_reuse_the_free_pages_of_an_old_store(old_file, plane, disk):
    await add_and_delete_jobs(plane)
    disk.free = RESERVE * 3 // 4
    assert await plane.disk.run_once() == {"pages_released": 0}
    assert await submit(plane)
    disk.free = RESERVE // 4
    with pytest.raises(StoreFull):
        await submit(plane)


async def test_compact_converts_an_old_store(old_file, plane, tmp_path, capsys):
    (kept,) = await submit(plane)
    await add_and_delete_jobs(plane)
    with pytest.raises(Conflict, match="another process"):
        compact_database(tmp_path / "blixard.db")
    await plane.database.close()
    assert run_command_line(["--data-dir", str(tmp_path), "compact", "--json"]) == 0
    sizes = json.loads(capsys.readouterr().out)
    assert (tmp_path / "blixard.db").stat().st_size == sizes["bytes_after"] < sizes["bytes_before"] - 3 * MIB
    await plane.database.open()
    assert (await count_pages(plane.database)).can_shrink
    assert (await plane.queries.job(NAMESPACE, kept)).state == "pending"


@pytest.mark.parametrize("other", ["temp", f"{uuid.UUID(int=3)}.tmp", str(uuid.UUID(int=1))])
def test_a_second_snapshot_does_not_count_against_a_node(tmp_path, disk, other):
    current = tmp_path / "state_machine/snapshots" / str(uuid.UUID(int=2))
    for path in (tmp_path / DATABASE, current, current.with_name(other)):
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.truncate(100 * MIB)
    disk.free = 20 * MIB
    assert not measure_disk(tmp_path).is_low
    delete_stale_snapshots(tmp_path)
    assert list(current.parent.iterdir()) == [current]
    assert measure_disk(tmp_path).is_low
    assert measure_disk(tmp_path).is_settling
    os.utime(current.parent, (0, 0))
    assert not measure_disk(tmp_path).is_settling


def test_status_reports_a_full_disk_once(disk, tmp_path, capsys):
    assert run_command_line(["--data-dir", str(tmp_path), "submit", "--", "true"]) == 0
    disk.free = 20 * MIB
    assert run_command_line(["--data-dir", str(tmp_path), "status"]) == 0
    output = capsys.readouterr().out
    assert output.count("free up disk space") == 1
    assert "blixard prune --unused ID" in output


def test_prune_reports_an_unknown_id(tmp_path, capsys):
    assert run_command_line(["--data-dir", str(tmp_path), "submit", "--id", "large", "--", "true"]) == 0
    assert run_command_line(["--data-dir", str(tmp_path), "prune", "larg", "large"]) == 1
    errors = capsys.readouterr().err
    assert "no such job: larg\n" in errors
    assert "depend on them: large\n" in errors
