"""A sandbox's life cycle, from the router through its row to the local holder. Only the agent is a double."""

import asyncio
import datetime as dt
import hashlib
import shutil
import time
from unittest import mock

import msgspec
import pytest

from blixard import JobFilter, LimitRule, errors
from blixard.config.settings import Settings
from blixard.core.services.maintenance.passes import _make_rescuer
from blixard.core.storage.database import Statement
from blixard.domain.identifiers.ids import new_id
from blixard.domain.job_limits import Limit
from blixard.domain.quota import Quota
from blixard.domain.rules.limits import MIB
from blixard.protocol import boxes
from blixard.protocol.events import EventFilter
from blixard.sandboxes.agent import messages
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.fleet.checkpoints import Chunk, Manifest
from blixard.sandboxes.fleet.holder import Holder
from blixard.sandboxes.fleet.link import Tasks
from blixard.sandboxes.fleet.local_holder import LocalHolder, LocalStore
from blixard.sandboxes.fleet.placement import LOCAL
from blixard.sandboxes.fleet.router import SandboxRouter
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow
from blixard.sandboxes.images import SandboxImages
from blixard.sandboxes.records import CANCELLED, KILLED, SandboxRecord
from blixard.system.locks import FileLock
from blixard.testing import infrastructure
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import submit
from tests.support.keeper import Possessed, reply_without_tmp
from tests.support.wakeups import CHANGES, Crowd
from tests.waiting import PATIENCE, until_async


def agree(order):
    return reply_without_tmp(order)


class Rig:
    def __init__(self, plane, data_dir):
        self.plane, self.directory, self.hosts, self.talk = plane, data_dir / "boxes", [], agree
        self.lock = FileLock.acquire(self.directory / "host.lock")

    async def restart(self):
        """Start a new client and host, as if the previous ones had been killed."""
        self.lock.release()
        settings = {"storage": {"data_dir": self.directory.parent}, "worker": {"labels": {"zone": "a", "gpu": "1"}}}
        self.router = SandboxRouter(self.plane, Settings.model_validate(settings))
        self.rows = self.router.fleet.rows
        await self.router._import()
        self.lock, store = FileLock.acquire(self.lock.path), LocalStore(self.plane, self.directory)
        arguments = WorkingCopies(self.directory), None, self.directory, MIB, store, settings["worker"]["labels"]
        self.host = LocalHolder(*arguments, images=SandboxImages(None, store))
        self.host.tasks, self.router.fleet.local.call = Tasks(), self.host.dispatch
        self.hosts.append(self.host)
        await self.host.recover()

    async def call(self, route, name=None, body=None, namespace="default", **query):
        self.host._backend, parameters = Possessed(self.talk), {"sandbox": name} if name else {}
        query = msgspec.convert(query, route.query)
        return await self.router.call(route, namespace, parameters, body, query, is_served=False, may_wake=True)

    async def create(self, name=None, namespace="default", **options):
        request = boxes.CreateSandboxRequest(**{"id": new_id("box"), "name": name} | options)
        view = await self.call(boxes.CREATE_SANDBOX, None, request, namespace)
        self.file(view).write_text("kept")
        return view

    def file(self, view):
        return self.directory / view.id / "work/file"

    async def states(self, **query):
        return [(view.name, view.state) for view in await self.call(boxes.SANDBOXES, **query)]

    async def events(self, view):
        await self.host.job_store.flush_events()
        page = await self.plane.events.get_page("default", EventFilter(job=view.id), 0)
        return [(event.type, event.reason) for event in page.events]

    async def age(self, view, days):
        row, copy = await self.rows.get(view.id), self.host.records.find_by_id(view.id)
        for record in (row.record, copy):
            record.used_at -= dt.timedelta(days=days)
        self.host.records.save(copy)
        assert await self.rows.save(row)

    def refuse_writes(self, kind=errors.StoreFull):
        refuse = mock.AsyncMock(side_effect=kind("refused"))
        return mock.patch.multiple(self.plane.database, write=refuse, transaction=refuse)


@pytest.fixture
async def rig(tmp_path):
    clock = FakeClock(now=time.time_ns() // 1000)  # Labels have the host's own time.
    plane = infrastructure.TestInfrastructureFactory(tmp_path, clock=clock).create_control_plane()
    await plane.open()
    rig = Rig(plane, tmp_path)
    await rig.restart()
    yield rig
    for host in rig.hosts:
        for record in host.records.list_all():
            await host.remove(record.id)
        await host.tasks.cancel()
    rig.lock.release()
    await plane.close()


async def test_events_come_in_order(rig):
    view = await rig.create("one")
    await rig.call(boxes.PAUSE_SANDBOX, "one")
    await asyncio.gather(*(rig.call(boxes.RESUME_SANDBOX, "one") for _ in range(4)))
    row = await rig.rows.get(view.id)
    assert (row.run, row.is_dirty, row.checkpoint) == (2, True, None)
    await rig.call(boxes.DELETE_SANDBOX, "one")
    expected = [("created", None), ("paused", "on request"), ("resumed", None), ("ended", "on request")]
    assert await rig.events(view) == expected


async def test_names_and_ids_are_unique_and_sandboxes_limited(rig, monkeypatch):
    monkeypatch.setattr("blixard.sandboxes.fleet.rows.MAX_SANDBOXES", 2)
    first = await rig.create("one")
    assert (await rig.create("one", id=first.id)).created_at == first.created_at
    for options in ({"name": "one"}, {"id": first.id, "namespace": "team"}):
        with pytest.raises(errors.Conflict, match="already exists"):
            await rig.create(**options)
    with pytest.raises(errors.SandboxNotFound):
        await rig.call(boxes.SANDBOX, first.id, namespace="team")
    await rig.create()
    with pytest.raises(errors.LimitExceeded, match="the limit is 2"):
        await rig.create("three")
    await rig.call(boxes.DELETE_SANDBOX, "one")
    assert (await rig.create("one")).id == (await rig.call(boxes.SANDBOX, "one")).id


async def test_listings_are_filtered(rig):
    await rig.create("one", labels={"zone": "a"}, tags=("x",))
    await rig.create("two", labels={"zone": "a", "gpu": "1"})
    await rig.call(boxes.DELETE_SANDBOX, (await rig.create("three")).id)
    for query, names in (
        ({}, ["three", "two", "one"]),
        ({"label": ["zone"]}, ["two", "one"]),
        ({"label": ["zone=a", "gpu=*"]}, ["two"]),
        ({"label": ["zone=b"]}, []),
        ({"tag": "x"}, ["one"]),
        ({"state": ["ended"]}, ["three"]),
    ):
        assert [name for name, _ in await rig.states(**query)] == names


async def test_a_failed_or_interrupted_creation_leaves_nothing(rig):
    rig.talk = None
    with pytest.raises(errors.InvalidRequest, match="cannot start"):
        await rig.create("one")
    assert await rig.states() == list(rig.directory.glob("box_*")) == []
    await rig.rows.create(SandboxRow.new("default", boxes.CreateSandboxRequest(id="box_1"), LOCAL))
    await rig.restart()
    assert await rig.states() == []


async def test_a_removed_namespace_leaves_nothing(rig):
    stays = await rig.create("stays")
    for name in ("ended", "lives"):
        await rig.create(name, "team")
    await rig.call(boxes.DELETE_SANDBOX, "ended", namespace="team")
    for _ in range(2):
        await rig.router.delete_all("team")
        assert await rig.states(namespace="team") == []
        assert [path.name for path in rig.directory.glob("box_*")] == [stays.id]


async def test_files_expire_a_day_after_one_warning(rig):
    view = await rig.create("one")
    await rig.call(boxes.PAUSE_SANDBOX, "one")
    for days, types in ((5.9, []), (0.2, ["expiring"]), (0.2, ["expiring"]), (0.8, ["expiring", "ended"])):
        await rig.age(view, days)
        await rig.host.clean_up()
        assert [kind for kind, _ in await rig.events(view)][2:] == types
        assert rig.file(view).exists() is ("ended" not in types)
    row = await rig.rows.get(view.id)
    row.record.ended_at -= dt.timedelta(days=8)
    await rig.rows.save(row)
    await rig.host.clean_up()
    assert await rig.states() == []


async def test_a_sandbox_that_is_kept_forever_never_expires(rig):
    view = await rig.create("one", keep=boxes.KEEP_FOREVER)
    await rig.call(boxes.PAUSE_SANDBOX, "one")
    await rig.age(view, 20 * 366)
    await rig.host.clean_up()
    assert [kind for kind, _ in await rig.events(view)] == ["created", "paused"]
    view = await rig.call(boxes.EXTEND_SANDBOX, "one", boxes.ExtendSandboxRequest(idle_timeout=5))
    assert (view.expires_at, view.reason.endswith("kept until it is deleted")) == (None, True)
    assert rig.file(view).exists()


@pytest.mark.parametrize(("temporary", "keep"), [(False, boxes.KEEP_FOREVER), (True, boxes.DEFAULT_KEEP_SECONDS)])
def test_a_temporary_fork_expires(temporary, keep):
    source = boxes.CreateSandboxRequest(id="box_1", keep=boxes.KEEP_FOREVER)
    assert boxes.ForkSandboxRequest(id="box_2", temporary=temporary).to_create_request(source).keep == keep


def test_a_copy_that_no_store_uses_expires():
    record = SandboxRecord.new("default", boxes.CreateSandboxRequest(id="box_1", keep=boxes.KEEP_FOREVER))
    assert record.get_unsaved_expiry(record.used_at) - record.used_at == dt.timedelta(days=366)


async def test_an_extended_sandbox_is_kept_and_stays_paused(rig):
    view = await rig.create("one")
    await rig.call(boxes.PAUSE_SANDBOX, "one")
    await rig.age(view, 11)
    view = await rig.call(boxes.EXTEND_SANDBOX, "one", boxes.ExtendSandboxRequest(keep=10 * 24 * 3600.0))
    await rig.host.clean_up()
    assert view.expires_at > dt.datetime.now(dt.UTC) + dt.timedelta(days=9.9)
    assert await rig.states() == [("one", "paused")]
    with pytest.raises(errors.InvalidRequest, match=r"keep must be between .* got -1"):
        await rig.call(boxes.EXTEND_SANDBOX, "one", boxes.ExtendSandboxRequest(keep=-1))


async def test_the_next_host_reports_a_killed_run_once_and_keeps_its_files(rig):
    view = await rig.create("one")
    await rig.age(view, 30)
    for _ in range(2):
        await rig.restart()
        await rig.host.clean_up()
        assert await rig.events(view) == [("paused", KILLED)]
    assert rig.file(view).exists()


async def test_the_quota_pauses_the_idlest_sandboxes_of_its_namespace(rig):
    await rig.create("other", "team")
    views = [await rig.create(name) for name in "abc"]
    await rig.plane.quotas.set("default", "default", Quota(sandboxes=2))
    views.append(await rig.create("d"))
    assert await rig.states() == [("d", "running"), ("c", "running"), ("b", "paused"), ("a", "paused")]
    for view in views[2:]:
        rig.host._runs[view.id].add_program(boxes.StartProgramRequest(id="a", argv=("a",), wait=8.0), rig.directory)
    with pytest.raises(errors.QuotaExceeded, match="is limited to 2 running sandboxes") as caught:
        await rig.create()
    assert (caught.value.quota, caught.value.used, caught.value.allowed) == ("sandboxes", 2, 2)
    assert await rig.states(namespace="team") == [("other", "running")]


async def test_a_snapshot_must_fit_the_storage_quota(rig, monkeypatch):
    view = await rig.create()
    refusal = errors.QuotaExceeded("of storage", quota="storage", used=2, allowed=1)
    monkeypatch.setattr(rig.plane.quotas, "check_storage", mock.AsyncMock(side_effect=refusal))
    with pytest.raises(errors.QuotaExceeded, match="of storage"):
        await rig.call(boxes.SNAPSHOT_SANDBOX, view.id, boxes.SnapshotSandboxRequest(image="prepared"))


async def test_a_full_store_catches_up_with_runs_and_deletions(rig):
    used, gone = [await rig.call(boxes.PAUSE_SANDBOX, (await rig.create(name)).id) for name in ("used", "gone")]
    await rig.age(used, 8)
    with rig.refuse_writes():
        with pytest.raises(errors.StoreFull):
            await rig.create("new")
        await rig.call(boxes.RESUME_SANDBOX, "used")
        await rig.call(boxes.DELETE_SANDBOX, "gone")
        assert await rig.states() == [("gone", "ended"), ("used", "running")]
        await rig.call(boxes.PAUSE_SANDBOX, "used")
        await rig.host.tasks.cancel()
    await rig.router.clean_up()
    await rig.restart()
    await rig.host.clean_up()
    assert {path.name for path in rig.directory.iterdir()} == {"host.lock", used.id}
    assert (await rig.events(gone))[-1] == ("ended", "on request")
    await rig.create("gone")


async def test_a_read_only_store_deletes_no_files(rig):
    view = await rig.create("one", temporary=True)
    await rig.call(boxes.PAUSE_SANDBOX, "one")
    await rig.age(view, 8)
    with rig.refuse_writes(errors.StoreUnavailable):
        await rig.host.remove_temporary(rig.router.fleet.local.owner)
        for call in (rig.host.clean_up(), rig.call(boxes.DELETE_SANDBOX, "one")):
            with pytest.raises(errors.StoreUnavailable):
                await call
    assert rig.file(view).exists()
    await rig.host.clean_up()
    assert not rig.file(view).exists()


def write_old_record(rig, name, length=None, **fields):
    record = SandboxRecord.new("default", boxes.CreateSandboxRequest(id=new_id("box"), name=name))
    rig.file(record).parent.mkdir(parents=True)
    rig.file(record).write_text("kept")
    content = msgspec.json.encode(msgspec.structs.replace(record, **fields))
    (rig.directory / record.id / "record.json").write_bytes(content[:length])
    return record


async def test_old_records_are_imported_once(rig):
    write_old_record(rig, "one", ended_at=dt.datetime.now(dt.UTC), end="on request")
    killed, _ = write_old_record(rig, "one", is_awake=True, pause=KILLED), write_old_record(rig, "one")
    for _ in range(2):
        await rig.restart()
        assert await rig.states() == [(None, "paused"), ("one", "paused"), ("one", "ended")]
        assert await rig.events(killed) == [("paused", KILLED)]
    await rig.call(boxes.RESUME_SANDBOX, "one")
    assert rig.file(killed).read_text() == "kept"


@pytest.mark.parametrize(("length", "name"), [(1, None), (100, "report"), (-1, "report")])
async def test_a_corrupt_record_is_imported_with_its_files(rig, length, name):
    record = write_old_record(rig, "report", length)
    await rig.restart()
    (view,) = await rig.call(boxes.SANDBOXES)
    assert (view.id, view.name, "is corrupt" in view.reason) == (record.id, name, True)
    await rig.call(boxes.RESUME_SANDBOX, record.id)
    assert rig.file(record).read_text() == "kept"
    await rig.call(boxes.DELETE_SANDBOX, record.id)
    assert not rig.file(record).exists()


async def test_a_lost_label_loses_nothing(rig):
    view = await rig.create("one", "team", tags=("kept",))
    (rig.directory / view.id / "record.json").unlink()
    await rig.restart()
    assert (await rig.call(boxes.RESUME_SANDBOX, "one", namespace="team")).tags == ("kept",)
    assert rig.file(view).exists()


async def test_missing_files_need_a_rollback(rig):
    view = await rig.call(boxes.PAUSE_SANDBOX, (await rig.create("one")).id)
    assert not (await rig.call(boxes.SANDBOX, "one")).is_stranded
    shutil.rmtree(rig.directory / view.id)
    for shown in (*await rig.call(boxes.SANDBOXES), await rig.call(boxes.SANDBOX, "one")):
        assert "missing from the sandbox host" in shown.reason
    await rig.restart()
    with pytest.raises(errors.Unavailable, match="missing from the sandbox host"):
        await rig.call(boxes.RESUME_SANDBOX, "one")
    assert (await rig.call(boxes.RESUME_SANDBOX, "one", rollback=True)).state == "running"


@pytest.mark.parametrize(("is_trusted", "content"), [(True, "fake"), (False, "kept")])
async def test_an_upload_reuses_only_the_chunks_of_a_trusted_checkpoint(rig, is_trusted, content):
    view = await rig.call(boxes.PAUSE_SANDBOX, (await rig.create("one")).id)
    upload, row = rig.host._open_checkpoints(view.id, None)._upload, await rig.rows.get(view.id)
    mislabeled = Manifest([], [Chunk([], hashlib.sha256(b"kept").digest(), await upload(b"fake"))])
    row.checkpoint = Checkpoint([await upload(messages.encode(mislabeled))], view.used_at, False, is_trusted)
    await Holder._commit(rig.host, row)
    rig.host.spools = rig.directory.parent
    await rig.host._restore(await rig.rows.get(view.id))
    assert rig.file(view).read_text() == content


both_kinds = pytest.mark.parametrize("queue", ["default", "agents"], ids=["hidden", "queued"])


async def job_states(rig):
    return [row[0] for row in await rig.plane.database.read(Statement("states", "SELECT state FROM jobs ORDER BY seq"))]


async def start_waiting(rig):
    """Fill a limit, and return the task that creates a second sandbox, once its job is pending."""
    await rig.plane.limits.set("default", "one", LimitRule(concurrency=1))
    await rig.create("first", limits=(Limit("one"),))
    second = asyncio.create_task(rig.create("second", id="box_2", limits=(Limit("one"),)))
    while not second.done() and await job_states(rig) != ["in_progress", "pending"]:
        await rig.plane.changes.wait_for_change(rig.plane.changes.generation, 0.01)
    return second


async def test_a_plain_run_is_a_job_that_nothing_shows_or_blocks(rig):
    plane = rig.plane
    await plane.quotas.set("default", "default", Quota(running=1))
    await plane.limits.set_queue("default", "default", LimitRule(concurrency=1))
    await plane.limits.pause("default", "default")
    before = await plane.queries.stats("default")
    for name in "ab":
        await rig.create(name)
    assert await job_states(rig) == ["in_progress"] * 2
    assert await plane.queries.stats("default") == before
    assert (await plane.queries.jobs("default", JobFilter(tag="blixard.sandbox"))).jobs == []
    assert await plane.database.read(Statement("events", "SELECT 1 FROM events WHERE job <> 0")) == []
    await rig.call(boxes.PAUSE_SANDBOX, "a")
    await rig.call(boxes.DELETE_SANDBOX, "b")
    assert await job_states(rig) == []


@both_kinds
async def test_cancelling_the_job_pauses_the_sandbox(rig, queue):
    view, _ = await rig.create("one", queue=queue), await rig.create("other")
    with pytest.raises(errors.JobNotFound):
        await rig.plane.commands.cancel_job("team", view.id)
    await rig.plane.commands.cancel_job("default", view.id)
    assert CANCELLED in (await rig.call(boxes.SANDBOX, "one")).reason
    await rig.host.check_leases()
    assert (await rig.events(view))[-1] == ("paused", CANCELLED)
    await rig.call(boxes.RESUME_SANDBOX, "one")
    await rig.host.check_leases()
    assert await rig.states() == [("other", "running"), ("one", "running")]
    assert await job_states(rig) == ["cancelled"] * (queue != "default") + ["in_progress"] * 2


@both_kinds
async def test_a_local_lease_lasts_as_long_as_the_lock(rig, queue):
    view, rescuer = await rig.create(queue=queue), _make_rescuer(rig.plane._core)
    rescuer._lock_directory = rig.directory.parent / "sessions"
    await rescuer.run_once()
    for _ in range(2):
        await rescuer._expire_sessions(3600)
    assert await job_states(rig) == ["in_progress"]
    rig.lock.release()
    assert (await rescuer.run_once())["leases_lost"] == (queue != "default")
    assert await job_states(rig) == ["failed"]
    await rig.host.check_leases()
    assert (await rig.events(view))[-1] == ("paused", "the sandbox's lease was lost")


async def test_the_next_host_ends_the_jobs_of_a_killed_one(rig):
    for queue in ("default", "agents"):
        await rig.create(queue=queue)
    await rig.restart()
    assert await job_states(rig) == ["failed"]


@both_kinds
async def test_a_failed_start_releases_its_job(rig, queue):
    rig.talk = None
    with pytest.raises(errors.InvalidRequest):
        await rig.create(queue=queue)
    assert await job_states(rig) == ["completed"] * (queue != "default")


async def test_a_stale_write_leaves_the_job_alone(rig):
    stale = await rig.rows.get((await rig.create()).id)
    await rig.rows.update(stale.id, lambda _: None)
    assert not await rig.rows.end(stale, "expired")
    assert await job_states(rig) == ["in_progress"]


async def test_only_a_plain_sandbox_resumes_without_a_job_on_a_full_disk(rig):
    for queue in ("default", "agents"):
        await rig.call(boxes.PAUSE_SANDBOX, (await rig.create(queue, queue=queue)).id)
    with rig.refuse_writes():
        await rig.call(boxes.RESUME_SANDBOX, "default")
        with pytest.raises(errors.StoreFull):
            await rig.call(boxes.RESUME_SANDBOX, "agents")
    await rig.host.check_leases()
    assert await rig.states() == [("agents", "paused"), ("default", "running")]


async def test_a_deleted_sandbox_counts_toward_its_limit_until_it_has_stopped(rig):
    second = await start_waiting(rig)

    async def discard(row):
        await rig.host.remove(row.id)
        assert await job_states(rig) == ["in_progress", "pending"]

    await rig.rows.delete((await rig.rows.find("default", "first")).id, "on request", discard)
    await second
    assert await job_states(rig) == ["completed", "in_progress"]


@pytest.mark.parametrize("change", ["place", "job", "row"])
async def test_a_queued_sandbox_wakes_only_for_its_subject(rig, monkeypatch, change):
    crowd = Crowd(monkeypatch)
    second = await start_waiting(rig)
    await until_async(lambda: crowd.waiting)
    for _ in range(CHANGES):
        await submit(rig.plane)
    assert not crowd.wakeups
    if change == "row":
        await rig.rows.save(await rig.rows.get("box_2"))
        await until_async(lambda: crowd.wakeups)
    if change == "job":
        await rig.plane.commands.cancel_job("default", "box_2")
        with pytest.raises(errors.Unavailable, match="cancelled"):
            await asyncio.wait_for(second, PATIENCE)
    else:
        await rig.call(boxes.PAUSE_SANDBOX, "first")
        await asyncio.wait_for(second, PATIENCE)


async def test_a_wait_ends_with_a_cancellation_or_a_timeout(rig, monkeypatch):
    second = await start_waiting(rig)
    await rig.plane.commands.cancel_job("default", "box_2")
    with pytest.raises(errors.Unavailable, match="cancelled"):
        await second
    monkeypatch.setattr("blixard.sandboxes.fleet.run_jobs.WAIT_SECONDS", 0.05)
    with pytest.raises(errors.Unavailable, match="the limit 'one' allows 1"):
        await rig.create(limits=(Limit("one"),))
    assert await job_states(rig) == ["in_progress", "cancelled", "cancelled"]


async def test_a_job_without_a_sandbox_holds_no_lease(rig):
    row = await rig.rows.get((await rig.create(queue="agents")).id)
    await rig.plane.submissions.rerun("default", row.job, "job_again")
    await rig.create(queue="agents")
    assert await job_states(rig) == ["in_progress", "cancelled", "in_progress"]
