"""What a restored store does about event numbers and sessions, and what its hold stops."""

import asyncio
import contextlib
import datetime as dt
import itertools
import re
import tarfile
from importlib.resources import files

import pytest

from blixard.client.store import StoreCalls
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.maintenance.config import DAY, MaintenanceConfig
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.recovery.backup import make_backup, pause_copy, read_repeats, restore_backup
from blixard.core.storage.sealing import KeySource
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.core.storage.sqlite.existing import read_table
from blixard.core.storage.sqlite.migrator import load_migrations
from blixard.domain.rules.event_range import choose_gap_end
from blixard.domain.schedule import MissedPolicy, Schedule, Timing
from blixard.embedded.local_link import LocalLink
from blixard.errors import Conflict, EventsGone, SessionExpired
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.protocol.events import EventFilter
from blixard.protocol.history import HistoryRange
from blixard.protocol.schedules import PutScheduleRequest
from blixard.protocol.tokens import CreateTokenRequest
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow, SandboxRows
from blixard.testing.clock import FakeClock
from tests.conformance.services.receiver import Receiver
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit
from tests.migrated_store import copy_migrated_store
from tests.support.processes import ROOT
from tests.support.webhooks import add, send
from tests.waiting import until_async

pytestmark = pytest.mark.integration

ALL = EventFilter()


class Stores:
    def __init__(self, directory, stack):
        self.clock = FakeClock()
        self.paths = {}
        self._directories = (directory / str(number) for number in itertools.count())
        self._stack = stack
        self._config = ControlPlaneConfig(
            keys=KeySource(directory / "key"), allow_private_webhooks=True, maintenance=MaintenanceConfig(interval=0.2)
        )

    async def open(self, path):
        files = LocalBlobStore(path.parent / "blobs"), LocalLogStore(path.parent / "logs")
        plane = build_control_plane(SqliteDatabase(path), *files, self._config, self.clock)
        self._stack.push_async_callback(plane.close)
        await plane.open()
        self.paths[plane] = path
        return plane

    async def restore(self, plane, *, is_paused=False):
        backup, target = itertools.islice(self._directories, 2)
        await make_backup(self.paths[plane], plane.blobs, backup, now=1, version="1")
        await restore_backup(backup, target)
        restored = await self.open(target / "blixard.db")
        if not is_paused:
            await restored.hold.resume()
        return restored


@pytest.fixture
async def stores(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Stores(tmp_path, stack)


@pytest.fixture
async def original(stores, tmp_path):
    return await stores.open(copy_migrated_store(tmp_path / "blixard.db"))


async def read(plane, after=None):
    position = await plane.events.start_position(NAMESPACE, ALL, after, follow=False)
    return [event.job_id for event in (await plane.events.get_page(NAMESPACE, ALL, position)).events]


async def newest(plane):
    return await plane.events.start_position(NAMESPACE, ALL, None, follow=True)


async def connect(plane, session="session_a"):
    worker = ScriptedWorker(plane, session)
    await worker.register()
    return worker


async def resume(plane):
    return await StoreCalls(LocalLink(plane, NAMESPACE)).resume()


async def state(plane, job):
    return (await plane.queries.why(NAMESPACE, job)).state


@pytest.mark.parametrize("earlier", [0, 2])
async def test_an_undone_position_is_gone(stores, original, earlier):
    for _ in range(earlier):
        await submit(original)
    restored = await stores.restore(original)
    jobs = await submit(restored, 5)
    with pytest.raises(EventsGone, match="restored") as gone:
        await read(restored, earlier + 1)
    assert await read(restored, gone.value.oldest - 1) == jobs
    assert await read(restored, earlier) == jobs


async def test_two_restores_share_no_position(stores, original):
    copies = [await stores.restore(original), await stores.restore(original)]
    for copy in copies:
        await submit(copy)
    for one, other in itertools.permutations(copies):
        with pytest.raises(EventsGone):
            await read(one, await newest(other))


@pytest.mark.parametrize("year", [1970, 2026, 2200, 9999])
def test_numbers_stay_small_with_any_clock(year):
    number = 65
    for _ in range(500):
        previous = number
        number = choose_gap_end(previous, int((year - 1970) * 365 * DAY * 1e6), 0.9)
        assert previous + 10**9 < number < 10**15


async def test_readers_cross_several_gaps(stores, original):
    plane = original
    jobs = []
    async with Receiver() as receiver:
        await add(plane, receiver.url)
        for number in range(3):
            jobs += await submit(plane)
            worker = await connect(plane, f"session_{number}")
            await worker.finish(await worker.claim_one(), failed(retryable=False))
            plane = await stores.restore(plane)
        assert await send(plane) == 3
    assert list(dict.fromkeys(await read(plane))) == jobs
    assert await read(plane, await plane.events.position_before(NAMESPACE, await newest(plane), 1)) == jobs[-1:]
    assert (await plane.maintenance._aggregator.run_once())["events_counted"] == len(await read(plane)) + 3
    assert (await plane.history.history(NAMESPACE, HistoryRange.HOUR)).total.failed == 3


async def test_pruning_crosses_the_gap(stores, original):
    await submit(original, 2)
    restored = await stores.restore(original)
    stores.clock.advance(100 * 365 * DAY)
    assert (await restored.maintenance.prune_now())["events"] == 2
    jobs = await submit(restored)
    assert await read(restored, 2) == jobs
    assert (await restored.maintenance.prune_now())["events"] == 1
    with pytest.raises(EventsGone):
        await read(restored, 3)
    assert await restored.maintenance._aggregator.run_once() == {"events_counted": 1}


async def test_sessions_end_and_leased_at_most_once_jobs_fail(stores, original):
    worker = await connect(original)
    once = make_spec(at_most_once=True)
    jobs = []
    for spec, has_started in itertools.product([make_spec(), once], [True, False]):
        jobs += await submit(original, spec=spec)
        attempt = await worker.claim_one()
        if has_started:
            await worker.start(attempt)
    worker.plane = restored = await stores.restore(original)
    with pytest.raises(SessionExpired):
        await worker.sync()
    await restored.maintenance.run_once()
    assert [await state(restored, job) for job in jobs] == ["pending", "pending", "failed", "failed"]


async def test_a_worker_may_have_newer_files_than_a_restored_checkpoint(stores, original):
    row = SandboxRow.new(NAMESPACE, CreateSandboxRequest(id="box_1"), holder="worker")
    row.checkpoint = Checkpoint([], dt.datetime.now(dt.UTC), False)
    await SandboxRows(original).add(row)
    restored = await stores.restore(original)
    assert [(await SandboxRows(plane).get("box_1")).is_dirty for plane in (original, restored)] == [False, True]


async def test_a_restore_brings_no_login_back(stores, original):
    created = await original.tokens.create(NAMESPACE, CreateTokenRequest(name="viewer", scopes=("read",)))
    session = await original.tokens.begin_session(created.token.id, DAY)
    restored = await stores.restore(original)
    assert [await plane.tokens.has_session(session) for plane in (original, restored)] == [True, False]
    assert (await restored.tokens.authenticate(created.secret)).token_id == created.token.id


async def test_a_hold_stops_claims_until_another_process_resumes(stores, original):
    (job,) = await submit(original)
    plane = await stores.restore(original, is_paused=True)
    worker = await connect(plane)
    assert await worker.claim() == []
    assert await plane.demand.by_queue(NAMESPACE) == {}
    assert (await plane.queries.why(NAMESPACE, job)).reasons[0].code == "store_paused"
    assert [alert.code for alert in await plane.alerts.find(NAMESPACE)] == ["store_paused"]
    other = await stores.open(stores.paths[plane])
    assert [await other.hold.resume(), await other.hold.resume()] == [True, False]
    assert (await worker.claim_one()).job_id == job
    assert await plane.alerts.find(NAMESPACE) == []


async def test_a_hold_delays_maintenance_and_loses_nothing(stores, original):
    schedule = Schedule(spec=make_spec(), timing=Timing(every=int(DAY)), missed=MissedPolicy.ALL)
    await original.schedules.put(NAMESPACE, "daily", PutScheduleRequest(schedule=schedule))
    await submit(original, spec=make_spec(expires=60))
    async with Receiver() as receiver:
        await add(original, receiver.url)
        plane = await stores.restore(original, is_paused=True)
        await plane.commands.cancel_job(NAMESPACE, *await submit(plane))
        counts = plane.maintenance.counts
        stores.clock.advance(3 * DAY)
        stop = asyncio.Event()
        running = asyncio.create_task(plane.maintenance.run(stop))
        try:
            await until_async(lambda: "events_counted" in counts, "the passes have run")
            assert not counts.keys() & {"ticks_fired", "jobs_expired", "webhooks_delivered"}
            assert not await plane.pruning_gate.is_open()
            assert await plane.maintenance._seconds_until_due() > 0
            await plane.hold.resume()
            await until_async(lambda: len(receiver.messages) == 2 and counts.get("ticks_fired"), "work resumes")
            assert (counts["ticks_fired"], counts["jobs_expired"]) == (3, 1)
        finally:
            stop.set()
            await running


async def test_a_job_that_expired_during_the_hold_does_not_start(stores, original):
    await submit(original, spec=make_spec(expires=60))
    plane = await stores.restore(original, is_paused=True)
    worker = await connect(plane)
    stores.clock.advance(61)
    assert (await resume(plane)).was_paused
    assert await worker.claim() == []


async def test_a_hold_survives_a_backup(stores, original):
    (job,) = await submit(original)
    paused = await stores.restore(original, is_paused=True)
    await paused.commands.cancel_job(NAMESPACE, job)
    plane = await stores.restore(paused, is_paused=True)
    assert await plane.hold.is_held()
    assert read_repeats(stores.paths[plane]).paused


async def test_only_a_closed_database_is_paused_in_place(stores, original):
    path = stores.paths[original]
    await submit(original)
    with pytest.raises(Conflict):
        pause_copy(path)
    await original.close()
    assert pause_copy(path) == 1
    assert await (await stores.open(path)).hold.is_held()


@pytest.mark.parametrize("archive", sorted(ROOT.glob("tests/compat/backup-*.tar.xz")), ids=lambda path: path.name)
async def test_backups_of_earlier_releases(stores, tmp_path, archive):
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "tar_filter", None)
        packed.extractall(tmp_path)
    manifest = await restore_backup(tmp_path / "backup", tmp_path / "data")
    path = tmp_path / "data/blixard.db"
    latest = load_migrations(files("blixard.core.storage") / "migrations")[-1].number
    knows_holds = manifest.schema >= 85
    assert read_table(path, "schema_migrations")[-1]["number"] == (manifest.schema if knows_holds else latest)
    assert read_repeats(path).unfinished_jobs > 0
    plane = await stores.open(path)
    assert await plane.hold.is_held()
    with pytest.raises(EventsGone):
        await read(plane, 1_000_000)


async def test_copies_that_an_earlier_release_made_share_an_origin(stores, tmp_path):
    origins = []
    for archive in ("data-8bdb4b43", "backup-8bdb4b43", "data-killed-8bdb4b43"):
        with tarfile.open(ROOT / f"tests/compat/{archive}.tar.xz") as packed:
            databases = [each for each in packed if re.fullmatch(r"(data|backup)/blixard.db(-wal)?", each.name)]
            packed.extractall(tmp_path / archive, databases, filter="tar")
        plane = await stores.open(next(tmp_path.glob(f"{archive}/*/blixard.db")))
        await plane.identity.load_origin()
        origins.append(plane.identity.origin)
    assert origins[0] == origins[1] != origins[2]


async def test_pruning_does_not_wait_for_webhooks_after_a_short_hold(stores, original):
    async with Receiver() as receiver:
        await add(original, receiver.url, events=["submitted"])
        await submit(original)
        restored = await stores.restore(original, is_paused=True)
        stores.clock.advance(60)
        await resume(restored)
        assert not await restored.hold.holds_pruning()


@pytest.mark.parametrize("is_sent", [True, False])
async def test_pruning_waits_for_webhooks_after_a_long_hold(stores, original, is_sent):
    async with Receiver() as receiver:
        await add(original, receiver.url, events=["submitted"])
        await submit(original, 2)
        restored = await stores.restore(original, is_paused=True)
        stores.clock.advance(100 * DAY)
        await resume(restored)
        restarted = await stores.open(stores.paths[restored])
        assert "pruning_awaits_webhooks" in [alert.code for alert in await restarted.alerts.find("default")]
        assert not await restarted.pruning_gate.is_open()
        if is_sent:
            await send(restarted)
            assert len(receiver.messages) == 2
        else:
            stores.clock.advance(4 * DAY)
        assert await restarted.pruning_gate.is_open()
        assert restarted.guard_alerts.list_active() == []
