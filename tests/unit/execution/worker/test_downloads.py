"""Downloads that are slow, stuck or too large, and a cache that breaks."""

import asyncio
import contextlib
import errno
import os
import shutil
from types import SimpleNamespace

import msgspec
import pytest

from blixard.domain.grants import InputFile
from blixard.domain.job_io.job_warning import JobWarning
from blixard.domain.job_io.manifest import Manifest, ManifestFile
from blixard.errors import OutcomeUnknown, StoreUnavailable
from blixard.execution.worker import downloads, host_probe
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import FakeGateway, command_spec, running
from tests.waiting import until_async

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class Gateway(FakeGateway):
    """Awaits ``before_fetch`` in each download."""

    async def before_fetch(self, digest, directory):
        return

    async def fetch_blob(self, digest, directory):
        await self.before_fetch(digest, directory)
        return await super().fetch_blob(digest, directory)

    def add_directory(self, names):
        files = tuple(ManifestFile(name, self.add_blob(name.encode() * 1000)) for name in names)
        return (InputFile(path="data/", digest=self.add_blob(msgspec.json.encode(Manifest(files)))),)

    async def run(self, names, **fields):
        job_id = f"job{len(self.jobs)}"
        self.submit(job_id, inputs=self.add_directory(names), **fields)
        await self.until_ended(job_id)
        return self.kind(job_id)

    def list_reports(self):
        reports = [msgspec.json.decode(call.payload, type=JobWarning) for call in self.calls]
        return list({report.topic: report for report in reports if report.text})


@pytest.fixture
def gateway(monkeypatch):
    """A download is stuck after three failed tries."""
    monkeypatch.setattr(downloads, "LONGEST_SILENCE_SECONDS", 1e-9)
    monkeypatch.setattr(downloads, "STUCK_SECONDS", 2.5e-9)
    monkeypatch.setattr(downloads, "DISK_FULL_DELAY", 0)
    monkeypatch.setattr("blixard.execution.worker.gateways.backoff.INITIAL_SECONDS", 0)
    monkeypatch.setattr(host_probe, "UNHEALTHY_INTERVAL", 0.01)
    return Gateway()


def count_files(directory):
    count = 0
    for path in directory.glob("*"):
        with contextlib.suppress(FileNotFoundError):  # A thread deletes evicted files.
            count += path.stat().st_size == 1000
    return count


async def test_a_stuck_download_is_released_after_the_others_end(tmp_path, gateway, monkeypatch):
    monkeypatch.setattr(downloads, "FIRST_REPORT_SECONDS", 0)
    monkeypatch.setattr(downloads, "REPORT_SECONDS", 0.005)
    has_arrived = asyncio.Event()

    async def fail_one(digest, _):
        if gateway.blobs[digest].startswith(b"a"):
            raise OutcomeUnknown("no response")
        if gateway.blobs[digest].startswith(b"b"):
            await has_arrived.wait()

    gateway.before_fetch = fail_one
    async with running(tmp_path, gateway, FakeBackend()):
        gateway.submit("job", inputs=gateway.add_directory("ab"))
        await until_async(lambda: len(gateway.calls) > 10, "the slow download is reported")
        assert (gateway.list_reports(), gateway.jobs["job"].ended) == (["download"], None)
        has_arrived.set()
        await gateway.until_ended("job")
    assert (gateway.kind("job"), gateway.list_reports()) == ("released", ["download", "stuck_download"])


async def test_failures_between_completed_files_are_tolerated(tmp_path, gateway):
    failures = {name.encode() * 1000: number for number, name in enumerate("abcdefg")}

    async def fail_at_first(digest, _):
        if failures.get(gateway.blobs[digest]):
            failures[gateway.blobs[digest]] -= 1
            raise OutcomeUnknown("no response")

    gateway.before_fetch = fail_at_first
    async with running(tmp_path, gateway, FakeBackend()):
        assert await gateway.run("abcdefg") == "completed"


@pytest.mark.parametrize(("error", "count"), [(StoreUnavailable("silent"), 10), (FileNotFoundError("deleted"), 1)])
async def test_a_job_outlasts_an_outage_or_a_deleted_download(tmp_path, gateway, error, count):
    errors = [error] * count

    async def fail_at_first(*_):
        if errors:
            raise errors.pop()

    gateway.before_fetch = fail_at_first
    async with running(tmp_path, gateway, FakeBackend()):
        assert await gateway.run("a") == "completed"


async def test_only_recent_inputs_are_remembered(tmp_path, gateway, monkeypatch):
    monkeypatch.setattr(downloads, "MAX_REMEMBERED_INPUTS", 1)
    async with running(tmp_path, gateway, FakeBackend(), cache_bytes=0):
        for name in "aba":
            await gateway.run(name, spec=msgspec.structs.replace(command_spec(), warm="keep"))
    assert not gateway.logs


async def test_a_full_disk_evicts_unused_files(tmp_path, gateway):
    async def hold_two_files(digest, directory):
        if len(gateway.blobs[digest]) == 1000 and count_files(directory) >= 2:
            raise FULL

    gateway.before_fetch = hold_two_files
    async with running(tmp_path, gateway, FakeBackend(), cache_root=tmp_path / "cache"):
        assert [await gateway.run(names) for names in ("a", "b", "cd")] == ["completed"] * 3
    async with running(tmp_path, gateway, FakeBackend(), cache_root=tmp_path / "cache"):
        assert await gateway.run("e") == "completed"
        assert await gateway.run("fgh") == "released"
    assert "stuck_download" in gateway.list_reports()
    assert count_files(tmp_path / "cache/0") == 0


async def test_the_cache_leaves_space_for_a_copy_of_the_inputs(tmp_path, gateway, monkeypatch):
    cache = tmp_path / "cache/0"
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=0, free=3500 - 1000 * count_files(cache)))
    async with running(tmp_path, gateway, FakeBackend(), cache_root=cache.parent):
        for name in "abcd":
            await gateway.run(name)
    assert count_files(cache) == 2


async def test_a_worker_recovers_if_its_cache_fills_the_disk(tmp_path, gateway, monkeypatch):
    monkeypatch.setattr(host_probe, "HEALTHY_INTERVAL", 0.01)
    cache = tmp_path / "cache/0"
    async with running(tmp_path, gateway, FakeBackend(), cache_root=cache.parent) as rig:
        await gateway.run("a")
        monkeypatch.setattr(host_probe, "write_probe_file", lambda _: FULL.strerror if any(cache.iterdir()) else "")
        await until_async(lambda: not count_files(cache) and rig.worker.is_ready(), "the cache is evicted")


async def test_a_broken_cache_makes_the_worker_unhealthy(tmp_path, gateway):
    cache = tmp_path / "cache"
    async with running(tmp_path, gateway, FakeBackend(), cache_root=cache) as rig:
        (cache / "0").touch()  # Unlike a mode, this also stops root.
        assert await gateway.run("a") == "released"
        await until_async(lambda: "its cache" in gateway.requests[-1].problem, "the problem is reported")
        shutil.rmtree(cache)
        await until_async(rig.worker.is_ready, "the worker recovers")
        assert await gateway.run("a") == "completed"


@pytest.mark.parametrize(("size", "notices"), [(500, 2), (1500, 2), (5000, 0)])
async def test_evicting_kept_inputs_names_the_setting_once(tmp_path, gateway, caplog, size, notices):
    async with running(tmp_path, gateway, FakeBackend(), cache_bytes=size):
        for name in "ababab":
            await gateway.run(name, spec=msgspec.structs.replace(command_spec(), warm="keep"))
    assert caplog.text.count("worker.cache_size") == len(gateway.logs) == notices
