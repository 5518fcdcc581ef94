"""Every kind of waiting call sleeps through other jobs' changes, and wakes for its own."""

import asyncio
import contextlib

import pytest

from blixard import LimitRule
from blixard.core.services import changes
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.waiting import subscriptions
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.quota import Quota
from blixard.errors import StoreUnavailable
from blixard.protocol.events import EventFilter
from tests.conformance.services.worker import NAMESPACE, make_spec, submit
from tests.support.wakeups import CHANGES, KINDS, Crowd, Subject, check_wakeups
from tests.waiting import PATIENCE, until_async


@pytest.fixture
async def crowd(plane, monkeypatch):
    crowd = Crowd(monkeypatch)
    yield crowd
    await crowd.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_call_wakes_only_for_its_subject(plane, crowd, kind):
    await check_wakeups(crowd, plane, plane, kind)


@pytest.mark.integration
@pytest.mark.parametrize("plane", ["sqlite-file"], indirect=True)
@pytest.mark.parametrize("kind", KINDS)
async def test_a_write_by_another_process_wakes_a_call(plane, crowd, kind, tmp_path, clock):
    stores = (
        SqliteDatabase(tmp_path / "blixard.db"),
        LocalBlobStore(tmp_path / "blobs"),
        LocalLogStore(tmp_path / "logs"),
    )
    reader = build_control_plane(*stores, ControlPlaneConfig(data_dir=tmp_path), clock)
    await reader.open()
    try:
        await check_wakeups(crowd, reader, plane, kind)
    finally:
        await reader.close()


async def start_routed(crowd, call):
    await crowd.start([call])
    await until_async(lambda: crowd.wakeups and crowd.waiting)


@contextlib.contextmanager
def delay_routing(plane, monkeypatch):
    events = plane._core.repositories.events
    summarize = events.summarize
    resumed = asyncio.Event()

    async def delayed(*arguments):
        await resumed.wait()
        return await summarize(*arguments)

    monkeypatch.setattr(events, "summarize", delayed)
    yield
    resumed.set()


@pytest.mark.parametrize("pruned", ["0", "type = 'submitted'", "1"])
async def test_pruning_loses_no_wakeup(plane, crowd, monkeypatch, pruned):
    ids = await submit(plane)
    with delay_routing(plane, monkeypatch):
        await start_routed(crowd, plane.queries.wait(NAMESPACE, ids, wait=60))
        await plane.commands.cancel_job(NAMESPACE, ids[0])
        await submit(plane)
        await plane.database.write(Statement("prune", "DELETE FROM jobs WHERE seq = 1"))
        await plane.database.write(Statement("prune", f"DELETE FROM events WHERE job = 1 AND {pruned}"))
    assert (await crowd.result()).unknown == ids


async def test_a_follower_skips_pages_of_other_events(plane, crowd, monkeypatch):
    monkeypatch.setattr(subscriptions, "PAGE_SIZE", 2)
    positions = []
    get_page = plane.events.get_page
    with delay_routing(plane, monkeypatch):
        await start_routed(crowd, plane.events.next_page(NAMESPACE, EventFilter(name="own"), 0, wait=60))
        monkeypatch.setattr(plane.events, "get_page", lambda *args: positions.append(args[2]) or get_page(*args))
        await submit(plane, 9)
        ids = await submit(plane, 3, spec=make_spec("own"))
    assert [event.job_id for event in (await crowd.result()).events] == ids
    assert positions == [8]


@pytest.mark.parametrize("kind", ["for_jobs", "for_stream_end"])
async def test_a_failed_shared_read_loses_no_wakeup(plane, crowd, monkeypatch, kind):
    async def fail(*_):
        raise StoreUnavailable("no leader")

    monkeypatch.setattr(plane._core.repositories.events, "summarize", fail)
    monkeypatch.setattr(plane._core.repositories.streams, "find_advanced", fail)
    subject = Subject(plane, plane, "own")
    await subject.worker.register()
    call, end = await getattr(subject, kind)()
    await crowd.start([call])
    await end()
    assert (await crowd.result()).ended


async def test_a_sync_behind_a_quota_sleeps_until_it_has_room(plane, crowd):
    subject = Subject(plane, plane, "own")
    await subject.worker.register()
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(running=1))
    ref = await subject.start()
    await subject.submit()
    await crowd.start([subject.sync(want=1)])
    for _ in range(CHANGES):
        await submit(plane)
    await subject.finish_beside_sync(ref)
    assert (await crowd.result()).claimed
    assert crowd.wakeups.total() == 1


async def test_a_sync_wakes_to_set_its_timer_for_a_rate(plane, crowd):
    subject = Subject(plane, plane, "own")
    await subject.worker.register()
    await plane.limits.set_queue(NAMESPACE, "own", LimitRule(rate="1/h"))
    await subject.start()
    await subject.submit()
    await plane.limits.pause(NAMESPACE, "own")
    await crowd.start([subject.sync(want=1)])
    await plane.limits.resume(NAMESPACE, "own")
    await until_async(lambda: crowd.wakeups)


async def test_calls_without_a_subject_take_turns(plane):
    notifier = changes.ChangeNotifier(plane.database)
    waits = [asyncio.create_task(notifier.wait_for_change(0, PATIENCE)) for _ in range(20)]
    await until_async(lambda: len(notifier._waiters) == 20)
    async with notifier._turn:
        notifier.wake()
        await until_async(lambda: len(notifier._turn._waiters or ()) == 20)
    await asyncio.gather(*waits)
