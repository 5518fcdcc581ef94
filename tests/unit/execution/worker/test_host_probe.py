"""A worker whose scratch directory fails stops claiming, and does not blame its jobs."""

from __future__ import annotations

import errno
import os
import threading

import msgspec
import pytest

from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.execution.backends.outcomes import fail_on_save_error, lost_outcome
from blixard.execution.worker import host_probe
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import FakeGateway, command_spec, running
from tests.waiting import PATIENCE, until_async

FULL = os.strerror(errno.ENOSPC)
UNSTARTED = lost_outcome("the job could not be started")
UNSAVED = fail_on_save_error(Outcome(kind=OutcomeKind.COMPLETED, started_at=1, finished_at=2), "cannot save")


def raised(message, **fields):
    error = AttemptError(type="Error", message=message, **fields)
    return Outcome(kind=OutcomeKind.FAILED, started_at=1, finished_at=2, error=error)


@pytest.fixture(autouse=True)
def probe_often(monkeypatch):
    monkeypatch.setattr(host_probe, "UNHEALTHY_INTERVAL", 0.01)
    monkeypatch.setattr(host_probe, "HEALTHY_INTERVAL", 10 * PATIENCE)


async def test_a_worker_rests_while_its_directory_is_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(host_probe, "HEALTHY_INTERVAL", 0.01)
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend()) as rig:
        (tmp_path / "scratch").rename(tmp_path / "away")
        await until_async(lambda: gateway.requests and gateway.requests[-1].problem, "the problem is reported")
        assert os.strerror(errno.ENOENT) in gateway.requests[-1].problem
        assert not rig.worker.is_ready()
        (tmp_path / "away").rename(tmp_path / "scratch")
        await until_async(lambda: not gateway.requests[-1].problem, "the recovery is reported")
        assert not any(request.want for request in gateway.requests if request.problem)
        assert rig.worker.is_ready()
        gateway.submit("a")
        await gateway.until_ended("a")
    assert gateway.kind("a") == "completed"


@pytest.mark.parametrize(
    ("cause", "outcome", "at_most_once", "reported"),
    [
        (FULL, UNSTARTED, False, "released"),
        (FULL, UNSAVED, False, "lost"),
        (FULL, raised(f"[Errno 28] {FULL}"), False, "lost"),
        (FULL, raised(FULL, retryable=False), False, "failed"),
        (FULL, raised("the job's own bug"), False, "failed"),
        (FULL, UNSTARTED, True, "lost"),
        (FULL, UNSAVED, True, "failed"),
        ("", UNSTARTED, False, "lost"),
        ("", raised(FULL), False, "failed"),
    ],
)
async def test_the_probe_decides_who_is_blamed(tmp_path, monkeypatch, cause, outcome, at_most_once, reported):
    monkeypatch.setattr(host_probe, "write_probe_file", lambda _: cause)
    gateway = FakeGateway()
    async with running(tmp_path, gateway, FakeBackend(script=lambda *_: outcome)) as rig:
        gateway.submit("a", spec=msgspec.structs.replace(command_spec(), at_most_once=at_most_once))
        await gateway.until_ended("a")
        assert (gateway.kind("a"), rig.worker.is_ready()) == (reported, not cause)


async def test_a_stopping_worker_probes_too(tmp_path, monkeypatch):
    monkeypatch.setattr(host_probe, "write_probe_file", lambda _: FULL)
    gateway = FakeGateway()

    def fail_while_stopping(*_):
        rig.worker.stop()
        return UNSAVED

    async with running(tmp_path, gateway, FakeBackend(script=fail_while_stopping)) as rig:
        gateway.submit("a")
        await gateway.until_ended("a")
    assert gateway.kind("a") == "lost"


async def test_an_unhealthy_worker_releases_only_unstarted_jobs(tmp_path, monkeypatch):
    monkeypatch.setattr(host_probe, "HEALTHY_INTERVAL", 0.01)
    gateway = FakeGateway()
    backend = FakeBackend(slots=2, held=True)
    async with running(tmp_path, gateway, backend):
        backend.slots = 1
        gateway.submit("running", "waiting")
        await until_async(lambda: len(backend.attempts) == 2, "the backend has both jobs")
        monkeypatch.setattr(host_probe, "write_probe_file", lambda _: FULL)
        await gateway.until_ended("waiting")
        assert (gateway.kind("waiting"), gateway.jobs["running"].ended) == ("released", None)


async def test_a_hanging_probe_is_a_fault_and_is_not_repeated(tmp_path, monkeypatch):
    writes = []
    resumed = threading.Event()

    def hang(directory):
        writes.append(directory)
        resumed.wait(PATIENCE)
        return ""

    monkeypatch.setattr(host_probe, "write_probe_file", hang)
    monkeypatch.setattr(host_probe, "PROBE_TIMEOUT", 0.01)
    probe = host_probe.HostProbe(tmp_path, lambda: None)
    probe.start()
    try:
        await probe.check()
        await probe.check()
        assert probe.cause.startswith("no response")
        await until_async(lambda: writes, "the write starts")
        assert len(writes) == 1
        resumed.set()
        await until_async(lambda: not probe.cause, "the host recovers")
    finally:
        resumed.set()
        await probe.stop()


def test_a_lack_of_file_descriptors_is_no_fault_of_the_disk(tmp_path, monkeypatch):
    def fail(**_):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(host_probe.tempfile, "TemporaryFile", fail)
    assert host_probe.write_probe_file(tmp_path) is None


async def test_quick_failures_do_not_cause_prefetching(tmp_path):
    gateway = FakeGateway()
    ids = [f"job{number}" for number in range(20)]
    gateway.submit(*ids)
    async with running(tmp_path, gateway, FakeBackend(slots=2, script=lambda *_: raised("no mount"))):
        await gateway.until_ended(*ids)
    assert max(request.want for request in gateway.requests) <= 2
