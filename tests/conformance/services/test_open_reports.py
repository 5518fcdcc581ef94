"""A report stays open as the worker's long poll. These tests use the real services."""

import contextlib

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.domain.state_machine import JobState
from blixard.errors import OutcomeUnknown
from blixard.execution.worker import attempt_table, session
from blixard.execution.worker.gateways.local_gateway import LocalGateway
from blixard.testing.clock import FakeClock
from tests.conformance.services.conftest import make_store
from tests.conformance.services.worker import NAMESPACE, submit
from tests.unit.execution.worker.fakes import BulkFakeBackend, command_spec, running
from tests.waiting import until_async

LEASE_SECONDS = 3000
"""No poll ends by itself."""


class Gateway(LocalGateway):
    def __init__(self, plane):
        super().__init__(plane, NAMESPACE)
        self.plane = plane
        self.clock = plane._core.clock
        self.requests = []
        self.claims = []
        self.loses_reply = False

    async def sync(self, request):
        self.requests.append(request)
        reply = await super().sync(request)
        if self.loses_reply:
            self.loses_reply = False
            raise OutcomeUnknown("no response")
        self.claims.append(len(reply.claimed))
        return reply

    async def run_jobs(self, count=1):
        """Run jobs to their end, and wait until the worker's poll is open."""
        ids = await submit(self.plane, count, spec=command_spec())

        async def are_completed():
            jobs = [await self.plane.queries.find_by_id(NAMESPACE, job_id) for job_id in ids]
            return all(job.state is JobState.COMPLETED for job in jobs)

        await until_async(are_completed)
        await until_async(lambda: self.plane.workers._standby._demands)


@pytest.fixture(params=["sqlite-memory", pytest.param("cluster", marks=[pytest.mark.cluster, pytest.mark.release])])
async def rig(request, tmp_path, monkeypatch):
    """A worker whose report of one job is open."""
    monkeypatch.setattr(session, "LONG_POLL_DELAY", LEASE_SECONDS)  # On a busy machine, no job is short.
    stores = make_store(request.param, tmp_path), LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    monkeypatch.setattr("blixard.domain.lease.POLL_SECONDS", LEASE_SECONDS)
    clock = FakeClock()
    plane = build_control_plane(*stores, ControlPlaneConfig(data_dir=tmp_path, lease_seconds=LEASE_SECONDS), clock)
    async with contextlib.AsyncExitStack() as stack:
        await plane.open()
        stack.push_async_callback(plane.close)
        worker = running(tmp_path, Gateway(plane), BulkFakeBackend(slots=2), grace=LEASE_SECONDS)
        rig = await stack.enter_async_context(worker)
        await rig.gateway.run_jobs()
        assert rig.gateway.requests[-1].finished
        rig.gateway.requests.clear()
        yield rig


async def test_a_job_takes_one_request_besides_its_submission(rig):
    for _ in range(5):
        rig.gateway.clock.advance(0.5)
        await rig.gateway.run_jobs()
    assert [len(request.finished) for request in rig.gateway.requests] == [1] * 5
    assert all(request.wait > 0.5 for request in rig.gateway.requests)


async def test_jobs_that_arrive_later_are_not_prefetched(rig):
    await rig.gateway.run_jobs(20)
    assert rig.gateway.requests[-1].want > 10
    rig.gateway.claims.clear()
    await rig.gateway.run_jobs(10)
    assert rig.gateway.claims[:2] == [2, 8]


async def test_a_stop_does_not_wait_for_the_poll(rig):
    rig.worker.stop()
    await rig.finish()
    assert await rig.gateway.plane.workers.workers(NAMESPACE) == []


async def test_a_drain_does_not_wait_for_the_poll(rig):
    await rig.gateway.plane.workers.drain(NAMESPACE, rig.worker._session.id)
    await rig.finish()
    assert rig.worker.has_drained


async def test_a_lost_reply_repeats_no_job(rig):
    rig.gateway.loses_reply = True
    await rig.gateway.run_jobs()
    assert rig.gateway.requests[0].again
    assert rig.gateway.requests[0].finished
    assert [execution.attempt for execution in rig.backend.executed] == [1, 1]


async def test_outcomes_that_did_not_fit_follow_immediately(rig, monkeypatch):
    monkeypatch.setattr(attempt_table, "MAX_REPORT_BYTES", 1)
    await rig.gateway.run_jobs(2)
    assert [len(request.finished) for request in rig.gateway.requests[:2]] == [1, 1]


async def test_a_report_renews_an_old_lease_immediately(rig):
    lease = rig.worker._session._lease
    record_sync = lease.record_sync
    lease._renewed_at -= LEASE_SECONDS / 2
    lease.record_sync = lambda sent_at, extension: record_sync(sent_at - LEASE_SECONDS / 2, extension)
    await rig.gateway.run_jobs()
    assert [request.wait for request in rig.gateway.requests if request.finished] == [0]
