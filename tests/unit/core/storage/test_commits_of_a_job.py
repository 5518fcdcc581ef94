"""How often a server waits for the disk: counted, since times say little on a busy machine."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.repositories.leases import MAX_QUICK_CLAIM
from blixard.core.storage.sqlite import writer
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import ScriptedWorker, submit


@pytest.fixture
async def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A server's control plane, a worker, and the thread of each commit."""
    monkeypatch.setattr(writer, "MAX_INLINE_SECONDS", float("inf"))  # a busy machine makes any commit slow
    monkeypatch.setattr(
        writer.GroupCommitWriter, "_poll", lambda _: None
    )  # while its thread looks, the loop leaves a write to it
    database = SqliteDatabase(tmp_path / "blixard.db", checkpoint_pages=1_000, is_long_lived=True)
    blobs, logs = LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    plane = build_control_plane(database, blobs, logs, ControlPlaneConfig(data_dir=tmp_path), FakeClock())
    await plane.open()
    worker = ScriptedWorker(plane)
    await worker.register()
    await submit(plane)  # the first job of its kind stores what the others share
    await worker.finish(await worker.claim_one())

    threads: list[str] = []
    database._connections[0].set_commit_hook(lambda: bool(threads.append(threading.current_thread().name)))
    yield plane, worker, threads
    await plane.close()


async def test_a_job_costs_two_commits_and_no_change_of_thread(served) -> None:
    """A worker that waits claims it with the commit that stores it; its end is the other one."""
    plane, worker, threads = served
    waiting = asyncio.create_task(worker.claim(wait=3))
    while not plane.workers._caches[worker.session].awaited_lanes:
        assert not waiting.done()
        await asyncio.sleep(0.001)
    (job,) = await submit(plane)
    (claimed,) = await waiting
    assert claimed.ref.job_id == job
    assert len(threads) == 1
    await worker.finish(claimed.ref)
    assert threads == [threading.current_thread().name] * 2


async def test_only_a_claim_of_many_jobs_changes_threads(served) -> None:
    plane, worker, threads = served
    for due, thread in (MAX_QUICK_CLAIM, threading.current_thread().name), (MAX_QUICK_CLAIM + 1, "blixard-writer"):
        await submit(plane, due)
        threads.clear()
        assert len(await worker.claim(want=200)) == due
        assert threads == [thread]


async def test_a_history_pass_commits_once_while_jobs_arrive(served, monkeypatch) -> None:
    plane, _, threads = served
    aggregator = plane.maintenance._aggregator
    count = aggregator._count

    async def submit_and_count(*positions):
        await submit(plane)
        return await count(*positions)

    monkeypatch.setattr(aggregator, "_count", submit_and_count)
    await aggregator.run_once()
    assert threads == [threading.current_thread().name, "blixard-writer"]
