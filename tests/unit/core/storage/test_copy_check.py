"""Which changes to a data directory pause its store, and which must not."""

import contextlib
import os
import shutil

import apsw
import pytest

from blixard.config import AppConfig
from blixard.core.storage.recovery.backup import make_backup, restore_backup
from blixard.core.storage.recovery.compaction import compact_database
from blixard.core.storage.sqlite import copy_check
from blixard.domain.schedule import Schedule, Timing
from blixard.errors import EventsGone, StoreFull
from blixard.infrastructure import ProductionInfrastructureFactory
from blixard.protocol.events import EventFilter
from blixard.protocol.schedules import PutScheduleRequest
from blixard.system import filesystem
from tests.conformance.services.worker import NAMESPACE, make_spec, submit
from tests.migrated_store import prepare_data_dir
from tests.support.webhooks import add

pytestmark = pytest.mark.integration

DATABASE = "blixard.db"
MARK = "blixard.db-mark"


@contextlib.asynccontextmanager
async def opened(data_dir):
    settings = AppConfig.load_with_layers({"storage.data_dir": str(data_dir), "webhooks.allow_private": True}).settings
    plane = ProductionInfrastructureFactory(settings).create_control_plane()
    try:
        await plane.open()
        yield plane
    finally:
        await plane.close()


async def inspect(data_dir):
    """Return whether the store is paused, and its number of gaps in the event numbers."""
    async with opened(data_dir) as plane:
        is_paused = await plane.hold.exists()
    return is_paused, execute(data_dir, "SELECT count(*) FROM events WHERE type = 'restored'")


def execute(data_dir, sql):
    with contextlib.closing(apsw.Connection(str(data_dir / DATABASE))) as connection:
        return connection.execute(sql).get


@pytest.fixture
async def empty(tmp_path):
    prepare_data_dir(tmp_path / "data")
    await inspect(tmp_path / "data")
    return tmp_path / "data"


@pytest.fixture
async def data(empty, tmp_path):
    """A store with two unfinished jobs. `earlier` is a copy from before the second."""
    async with opened(empty) as plane:
        await submit(plane)
    shutil.copytree(empty, tmp_path / "earlier")
    async with opened(empty) as plane:
        await submit(plane)
    return empty


def forget_file(data):
    """Leave the directory as earlier releases do."""
    execute(data, "DELETE FROM store_facts WHERE name = 'database_file'")
    (data / MARK).unlink(missing_ok=True)


def move_behind_link(data):
    (data / DATABASE).symlink_to((data / DATABASE).rename(data.with_name("elsewhere.db")))


HARMLESS = {
    "restart": lambda _: None,
    "upgrade": forget_file,
    "compact": lambda data: compact_database(data / DATABASE),
    "modes and times": lambda data: [(os.utime(path, (0, 0)), path.chmod(0o770)) for path in data.iterdir()],
    "missing ID": lambda data: (data / "store.id").unlink(missing_ok=True),
    "unreadable ID": lambda data: ((data / "store.id").unlink(missing_ok=True), (data / "store.id").mkdir()),
    "missing mark": lambda data: (data / MARK).unlink(),
    "empty mark": lambda data: (data / MARK).write_text(""),
    "unwritable mark": lambda data: ((data / MARK).unlink(), (data / MARK).mkdir()),
    "link": move_behind_link,
}


@pytest.mark.parametrize("change", HARMLESS)
async def test_the_same_store_is_not_paused(data, change):
    HARMLESS[change](data)
    assert await inspect(data) == (False, 0)
    assert await inspect(data.rename(data.with_name("renamed"))) == (False, 0)


def copy_to_the_same_path(data, _):
    shutil.copytree(data.rename(data.with_name("original")), data)


def restore_only_the_file(data, earlier):
    shutil.rmtree(data)
    data.mkdir()
    shutil.copy2(earlier / DATABASE, data)


def overwrite_with_an_earlier_release(data, earlier):
    forget_file(earlier)
    shutil.copyfile(earlier / DATABASE, data / DATABASE)


COPIES = {
    "directory": copy_to_the_same_path,
    "file in an empty directory": restore_only_the_file,
    "replaced file": lambda data, earlier: (earlier / DATABASE).replace(data / DATABASE),
    "overwritten file": lambda data, earlier: shutil.copyfile(earlier / DATABASE, data / DATABASE),
    "overwritten directory": lambda data, earlier: shutil.copytree(earlier, data, dirs_exist_ok=True),
    "earlier release": overwrite_with_an_earlier_release,
}


@pytest.mark.parametrize("how", COPIES)
async def test_a_copy_is_paused_once(data, how):
    COPIES[how](data, data.with_name("earlier"))
    assert await inspect(data) == (True, 1)
    async with opened(data) as plane:
        with pytest.raises(EventsGone):
            await plane.events.start_position(NAMESPACE, EventFilter(), 3, follow=False)
        assert await plane.hold.resume()
    assert await inspect(data) == (False, 1)


async def test_a_server_marks_its_progress_before_it_crashes(data, tmp_path, monkeypatch):
    shutil.copyfile(data / DATABASE, tmp_path / "nightly.db")
    async with opened(data) as plane:
        await submit(plane)
        await plane.database.mark_progress()
        monkeypatch.setattr(copy_check.CopyCheck, "advance", lambda *_: None)
    shutil.copyfile(tmp_path / "nightly.db", data / DATABASE)
    assert await inspect(data) == (True, 1)


async def test_a_new_store_ignores_the_mark_of_a_deleted_one(data):
    (data / DATABASE).rename(data.with_name("deleted.db"))
    assert await inspect(data) == (False, 0)


async def add_schedule(plane, *, is_paused=False):
    schedule = Schedule(spec=make_spec(), timing=Timing(every=3600))
    await plane.schedules.put(NAMESPACE, "hourly", PutScheduleRequest(schedule=schedule))
    if is_paused:
        await plane.schedules.pause(NAMESPACE, "hourly")


async def cancel_job(plane):
    await plane.commands.cancel_job(NAMESPACE, *await submit(plane))


WORK = {
    "job": (submit, True),
    "schedule": (add_schedule, True),
    "webhook": (lambda plane: add(plane, "http://127.0.0.1:9/"), True),
    "ended job": (cancel_job, False),
    "paused schedule": (lambda plane: add_schedule(plane, is_paused=True), False),
}


@pytest.mark.parametrize("work", WORK)
async def test_only_work_that_could_repeat_pauses(empty, tmp_path, work):
    create, is_paused = WORK[work]
    async with opened(empty) as plane:
        await create(plane)
        await make_backup(empty / DATABASE, plane.blobs, tmp_path / "backup", now=1, version="1")
    await restore_backup(tmp_path / "backup", tmp_path / "restored")
    for directory in (tmp_path / "restored", shutil.copytree(empty, tmp_path / "copy")):
        assert await inspect(directory) == (is_paused, 1)


async def test_an_earlier_releases_backup_is_paused_as_a_data_directory(data, tmp_path):
    async with opened(data) as plane:
        await make_backup(data / DATABASE, plane.blobs, tmp_path / "backup", now=1, version="1")
    copy = shutil.copytree(tmp_path / "backup", tmp_path / "copy")
    forget_file(copy)
    assert await inspect(copy) == (True, 1)


async def test_a_full_disk_stops_only_a_copy(data, monkeypatch):
    def fail(*_):
        raise apsw.FullError

    monkeypatch.setattr(copy_check.CopyCheck, "_record", fail)
    forget_file(data)
    assert await inspect(data) == (False, 0)
    with pytest.raises(StoreFull):
        await inspect(data.with_name("earlier"))


@pytest.mark.parametrize(
    ("current", "kind", "is_same"),
    [
        pytest.param("7-100.5", "ext4", True, id="mounted again"),
        pytest.param("7-200.5", "ext4", False, id="reused inode"),
        pytest.param("8-100.5", "exfat", True, id="renumbered"),
        pytest.param("7", "ext4", True, id="hidden creation time"),
        pytest.param("8", "ext4", False, id="copy without a creation time"),
        pytest.param("8-0.000000000", "ext4", False, id="copy with a constant creation time"),
        pytest.param("8", "fuse.mergerfs", True, id="renumbered without a creation time"),
    ],
)
def test_files_are_compared_by_what_their_file_system_keeps(tmp_path, monkeypatch, current, kind, is_same):
    monkeypatch.setattr(filesystem, "filesystem_type", lambda *_: kind)
    assert filesystem.is_same_file("7-100.5", current, tmp_path) == is_same
