"""The loop that keeps the store in order goes on, whatever one of its passes meets."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.services.maintenance.adopter import Adopter
from blixard.core.services.maintenance.config import MaintenanceConfig
from blixard.core.services.maintenance.loop import Maintenance, Pass
from blixard.core.services.maintenance.passes import BLOB_PASS_SECONDS
from blixard.core.services.maintenance.promoter import Promoter
from blixard.core.services.maintenance.pruner import DAY, UNUSED_GRACE_SECONDS
from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.errors import StoreFull
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.system.locks import FileLock
from blixard.testing.clock import FakeClock
from blixard.testing.storage import memory_database
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, submit
from tests.waiting import PATIENCE


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
async def plane(tmp_path: Path, clock: FakeClock) -> AsyncIterator[ControlPlane]:
    config = ControlPlaneConfig(data_dir=tmp_path, maintenance=MaintenanceConfig(interval=0.01))
    blobs, logs = LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    made = build_control_plane(memory_database(), blobs, logs, config, clock)
    await made.open()
    yield made
    await made.close()


@asynccontextmanager
async def maintained(plane: ControlPlane) -> AsyncIterator[None]:
    stop = asyncio.Event()
    running = asyncio.create_task(plane.maintenance.run(stop))
    async with asyncio.timeout(PATIENCE):
        yield
        stop.set()
        await running


async def promotes(plane: ControlPlane, clock: FakeClock) -> None:
    """Return once a job with a delay has been made ready."""
    before = plane.maintenance.counts.get("jobs_promoted", 0)
    await submit(plane, run_at=clock.now() + 1_000_000)
    clock.advance(2)
    while plane.maintenance.counts.get("jobs_promoted", 0) == before:
        await plane.changes.wait_for_next_change(plane.changes.generation, 0.05)


async def test_a_pass_that_meets_the_unexpected_ends_no_other(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        plane.maintenance.find(Adopter), "run_once", AsyncMock(side_effect=OSError("Too many open files"))
    )
    async with maintained(plane):
        await promotes(plane, clock)
    assert plane.maintenance.counts["passes_failed"] > 0


async def test_a_store_that_stays_as_it_is_is_not_read(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, passes, is_done = plane.database.read, 0, asyncio.Event()
    names: list[str] = []

    async def noted(statement: Statement, params: Params | None = None) -> list[Row]:
        names.append(statement.name)
        return await read(statement, params)

    async def leads() -> bool:
        nonlocal passes
        passes += 1
        if passes == 10:
            assert names
            names.clear()
        elif passes == 20:
            is_done.set()
        return True

    monkeypatch.setattr(plane.database, "read", noted)
    monkeypatch.setattr(plane.maintenance, "_is_leader", leads)
    async with maintained(plane):
        await is_done.wait()
        assert names == []
        await promotes(plane, clock)


async def test_after_a_renewal_only_the_rescuer_reads_the_store(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, read, passes = ScriptedWorker(plane), plane.database.read, asyncio.Semaphore(0)
    await worker.register()
    names: set[str] = set()

    async def noted(statement: Statement, params: Params | None = None) -> list[Row]:
        names.add(statement.name)
        return await read(statement, params)

    async def leads() -> bool:
        passes.release()
        return True

    monkeypatch.setattr(plane.database, "read", noted)
    monkeypatch.setattr(plane.maintenance, "_is_leader", leads)
    plane.maintenance._config = MaintenanceConfig(interval=0.05)  # long enough for the loop to wait for changes
    async with maintained(plane):
        for _ in range(10):
            await passes.acquire()
        names.clear()
        await worker.sync()
        for _ in range(10):
            await passes.acquire()
    assert "list_watched_sessions" in names
    assert not names & {"next_run_at", "next_giving_up", "next_schedule_at", "next_webhook_at", "has_settling"}


class Bringer:
    """Finds nothing to do until the loop knows that the store stays as it is, then 70 things, one at a time. It changes
    no store.
    """

    def __init__(self, clock: FakeClock) -> None:
        self.left = 74
        self.is_done = asyncio.Event()
        self._clock = clock

    async def run_once(self) -> dict[str, int]:
        self.left -= 1
        if self.left == 0:
            self.is_done.set()
        return {"brought": int(self.left < 70)}

    async def next_at(self) -> int | None:
        return self._clock.now() if 0 < self.left < 70 else None


@pytest.mark.integration
async def test_a_pass_that_has_more_to_do_goes_on_at_once(plane: ControlPlane, clock: FakeClock) -> None:
    """With an interval between them, its runs would take longer than the test's patience."""
    bringer, stop = Bringer(clock), asyncio.Event()
    passes = [*plane.maintenance._passes, Pass(bringer, leader_only=False)]
    config = MaintenanceConfig(interval=1.0)
    loop = Maintenance(passes, plane.changes, clock, config, None, AsyncMock(return_value=True))
    async with asyncio.timeout(PATIENCE):
        running = asyncio.create_task(loop.run(stop))
        await bringer.is_done.wait()
        stop.set()
        await running


async def test_a_look_that_takes_long_is_followed_by_a_longer_rest(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or a busy server with many changes would look for what falls due all the time."""
    looks: list[float] = []

    async def look() -> None:
        looks.append(time.monotonic())
        await asyncio.sleep(0.01)  # sleep: as a reader's thread takes that has to wait for a processor

    monkeypatch.setattr(plane.maintenance.find(Promoter), "next_at", look)
    plane.maintenance._config = MaintenanceConfig(interval=30.0)
    async with maintained(plane):
        while len(looks) < 5:
            plane.changes.wake()
            await asyncio.sleep(0.001)
    assert (looks[4] - looks[1]) / 3 >= 0.09, looks


async def test_locks_of_killed_processes_do_not_stay(plane: ControlPlane, clock: FakeClock, tmp_path: Path) -> None:
    """Also where the store has never heard of them, or has heard of their end."""
    worker = ScriptedWorker(plane, "session_awaited")
    await worker.register()
    living = [FileLock.create(tmp_path / f"{kind}s/{kind}_living.lock") for kind in ("session", "submitter")]
    killed = [tmp_path / f"{kind}s/{kind}_killed.lock" for kind in ("session", "submitter")]
    awaited = tmp_path / "sessions" / "session_awaited.lock"  # whose leases the rescuer takes back by it
    for path in (*killed, awaited):
        FileLock.create(path).release()
    async with maintained(plane):
        await promotes(plane, clock)
    assert not any(path.exists() for path in killed)
    assert all(path.exists() for path in (awaited, *(lock.path for lock in living)))
    for lock in living:
        lock.release()


async def test_what_fails_is_not_tried_again_without_a_pause(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A due job that a full disk keeps from being made ready is due all the time."""
    maintenance, time_of_loop = plane.maintenance, asyncio.get_running_loop().time
    maintenance._config = MaintenanceConfig(interval=0.5)
    await submit(plane, run_at=clock.now() + 1_000_000)
    clock.advance(2)
    monkeypatch.setattr(maintenance.find(Promoter), "run_once", AsyncMock(side_effect=StoreFull("the disk is full")))
    assert await maintenance._check_leadership()
    await maintenance._run_passes()
    began = time_of_loop()
    await maintenance._sleep(asyncio.Event())
    assert time_of_loop() - began >= 0.45


async def test_nothing_waits_for_the_walk_through_all_blobs(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    walks = asyncio.Event()

    async def walk() -> int:
        walks.set()
        never: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        return await never

    monkeypatch.setattr(plane.maintenance._pruner, "prune_blobs", walk)
    async with maintained(plane):
        clock.advance(BLOB_PASS_SECONDS)
        await walks.wait()
        await promotes(plane, clock)


async def test_who_waits_for_the_lock_holds_up_no_event_loop(
    plane: ControlPlane, clock: FakeClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = FileLock.acquire(tmp_path / "maintenance.lock")
    slept: list[float] = []
    monkeypatch.setattr(time, "sleep", slept.append)
    async with maintained(plane):
        await asyncio.sleep(0)  # it tries
        assert slept == []
        lock.release()
        await promotes(plane, clock)


async def test_a_plan_counts_what_is_removed_then(plane: ControlPlane, clock: FakeClock) -> None:
    ids = await submit(plane, 3)
    for job in ids[:2]:
        await plane.commands.cancel_job(NAMESPACE, job)
    clock.advance(91 * DAY)
    planned = await plane.maintenance.plan_pruning()
    assert (planned["jobs"], planned["events"] > 0) == (2, True)
    assert await plane.maintenance.plan_pruning() == planned
    assert (await plane.maintenance.prune_now()).items() >= planned.items()


async def test_an_unused_blob_goes_early_if_somebody_asks_for_the_space(plane: ControlPlane, clock: FakeClock) -> None:
    large = await plane.blobs.put(b"x" * 1000)
    counts = await plane.maintenance.prune_now()
    assert (counts["blobs"], counts["young_blob_bytes"]) == (0, 1000)
    stored = clock.now() / 1e6 - UNUSED_GRACE_SECONDS - 1
    os.utime(plane.blobs._path(large), (stored, stored))
    planned = await plane.maintenance.plan_pruning(unused=True)
    assert planned["blob_bytes"] == 1000
    assert (await plane.maintenance.prune_now(unused=True)).items() >= planned.items()


async def test_a_token_counts_while_its_use_cannot_be_noted(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = await plane.tokens.create(NAMESPACE, CreateTokenRequest(name="reader", scopes=(Scope.READ,)))
    monkeypatch.setattr(plane.tokens._tokens, "record_use", AsyncMock(side_effect=StoreFull("the disk is full")))
    assert (await plane.tokens.authenticate(made.secret)).token_id == made.token.id


async def test_pruning_delays_no_job(plane, clock, monkeypatch):
    started = asyncio.Event()

    async def prune_forever():
        started.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(plane.maintenance._pruner, "run_once", prune_forever)
    async with maintained(plane):
        clock.advance(60)
        await started.wait()
        await promotes(plane, clock)


async def test_one_pass_deletes_all_old_uploads(plane, clock, monkeypatch):
    monkeypatch.setattr("blixard.core.services.jobs.blob_access.BATCH_SIZE", 2)
    maintenance = plane.maintenance
    await plane.namespaces.add(NAMESPACE, "team")
    for number in range(5):
        await plane.blob_access.put("team", b"%d" % number)
    clock.advance(2 * DAY)
    await maintenance._run_passes()
    await asyncio.gather(*maintenance._background_tasks.values())
    assert maintenance.counts["uploads"] == 5
