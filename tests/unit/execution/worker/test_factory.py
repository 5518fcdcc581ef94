"""Both factories make the same kinds of parts, and the tests' one makes a whole that works."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import msgspec
import pytest

from blixard.client.async_client import AsyncClient
from blixard.config.settings import Settings
from blixard.core.services.clock import ColocatedClock, SystemClock
from blixard.domain.job import NewJob
from blixard.domain.requirements import WorkerType
from blixard.domain.state_machine import JobState
from blixard.embedded.local_link import LocalLink
from blixard.errors import NotSupportedHere
from blixard.execution.worker.gateways.local_gateway import LocalGateway
from blixard.execution.worker.worker import ProcessWorker, WasmWorker, Worker
from blixard.infrastructure import InfrastructureFactory, ProductionInfrastructureFactory
from blixard.testing.infrastructure import TestInfrastructureFactory
from tests.unit.execution.worker.fakes import FakeGateway, command_spec
from tests.waiting import PATIENCE


@pytest.mark.parametrize(
    ("types", "expected"),
    [((WorkerType.PROCESS,), ProcessWorker), ((WorkerType.WASM,), WasmWorker), ((), Worker)],
)
async def test_a_job_runs_on_parts_that_need_no_machine(
    tmp_path: Path, types: tuple[WorkerType, ...], expected: type[Worker]
) -> None:
    factory: InfrastructureFactory = TestInfrastructureFactory(tmp_path)
    plane = factory.create_control_plane()
    await plane.open()
    worker = factory.create_worker(
        LocalGateway(plane, "default"), factory.create_home(is_local=False), worker_types=types
    )
    assert type(worker) is expected
    assert set(worker.options.offer.capabilities) == set(types or (WorkerType.PROCESS, WorkerType.WASM))
    run = asyncio.create_task(worker.run())
    try:
        async with asyncio.timeout(PATIENCE):
            await worker.ready.wait()
            if WorkerType.PROCESS in worker.options.offer.capabilities:
                client = AsyncClient(LocalLink(plane, "default"))
                job = await client.submit(command_spec(), NewJob(arguments=msgspec.Raw(b'["x"]')))
                result = await client.result(job)
                assert (result.state, result.result) == (JobState.COMPLETED, msgspec.Raw(b'["x"]'))
    finally:
        worker.kill()
        await asyncio.gather(run)
        await plane.close()


@pytest.mark.parametrize("is_stopped", [True, False])
@pytest.mark.parametrize("is_local", [True, False])
def test_a_sleep_of_the_machine_ends_no_job_beside_its_control_plane(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool, is_stopped: bool
) -> None:
    """Nor does a time for which both were stopped. Elsewhere others may have taken the job meanwhile."""
    factory = ProductionInfrastructureFactory(Settings.model_validate({"storage": {"data_dir": str(tmp_path)}}))
    home = factory.create_home(is_local=is_local)
    worker = factory.create_worker(FakeGateway(), home, worker_types=(WorkerType.PROCESS,))
    before = worker._clock.boottime()
    boottime, monotonic = SystemClock().boottime(), time.monotonic()
    monkeypatch.setattr(time, "clock_gettime", lambda _: boottime + 3600)
    if is_stopped:
        monkeypatch.setattr(time, "monotonic", lambda: monotonic + 3600)
    assert (worker._clock.boottime() < before + 1800) is is_local
    home.remove()


def test_time_without_an_answer_counts_beside_a_control_plane_too(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ColocatedClock()
    before, monotonic = clock.boottime(), time.monotonic()
    for second in range(1, 11):
        monkeypatch.setattr(time, "monotonic", lambda second=second: monotonic + second)
        clock.boottime()
    assert clock.boottime() - before == pytest.approx(10, abs=0.5)


@pytest.mark.parametrize("has_job", [True, False])
async def test_a_backend_that_cannot_start_stops_the_worker(tmp_path, monkeypatch, has_job):
    def fail(*_, **__):
        raise PermissionError("no interpreter")

    monkeypatch.setattr("blixard.execution.backends.zygote.client.launch_zygote", fail)
    factory = ProductionInfrastructureFactory(Settings.model_validate({"storage": {"data_dir": str(tmp_path)}}))
    plane, home = factory.create_control_plane(), factory.create_home(is_local=False)
    await plane.open()
    client = AsyncClient(LocalLink(plane, "default"))
    worker = factory.create_worker(LocalGateway(plane, "default"), home, worker_types=(WorkerType.PROCESS,))
    worker.require_backends(due := asyncio.Future())
    run = asyncio.create_task(worker.run())
    try:
        async with asyncio.timeout(PATIENCE):
            await worker.ready.wait()
            if has_job:
                await client.submit(command_spec())
            else:
                due.set_result(None)
            with pytest.raises(NotSupportedHere, match="could not start: no interpreter"):
                await run
        assert [job.state for job in (await client.jobs()).jobs] == [JobState.PENDING] * has_job
    finally:
        home.remove()
        await plane.close()
