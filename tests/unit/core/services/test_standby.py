"""Many waiting workers cost the server little, and still get their jobs."""

import asyncio

from blixard.client.async_client import AsyncClient
from blixard.core.services.dispatch import standby
from blixard.core.services.dispatch.workers import WorkerService
from blixard.domain.lease import SyncRequest
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.worker import Registration, WorkerOffer
from blixard.embedded.local_link import LocalLink
from blixard.execution.worker.gateways.local_gateway import LocalGateway
from blixard.testing.infrastructure import TestInfrastructureFactory
from tests.conformance.backends.harness import wait_until
from tests.unit.execution.worker.fakes import command_spec

WORKERS = 100


def test_one_sync_watches_for_each_demand():
    syncs, names = standby.Standby(), [str(number) for number in range(standby.SMALL_FLEET)]
    assert not any(syncs.join(name, "a") for name in names)
    assert not syncs.join("other", "b")
    assert [name for name in names if not syncs.join(name, "a")] == ["0"]
    assert syncs.join("0", "b")
    assert not syncs.join("1", "a")
    for name in (*names, "other"):
        syncs.leave(name)
    assert not syncs._groups


async def test_a_job_does_not_wake_every_worker(tmp_path, monkeypatch):
    monkeypatch.setattr(standby, "PAUSE_PER_SYNC", 60)
    monkeypatch.setattr(standby, "MAX_PAUSE", 60)
    plans, plan = [], WorkerService._plan_claim
    monkeypatch.setattr(WorkerService, "_plan_claim", lambda *args, **kwargs: plans.append(1) or plan(*args, **kwargs))
    plane = TestInfrastructureFactory(tmp_path).create_control_plane()
    await plane.open()
    client, gateway = AsyncClient(LocalLink(plane, "default")), LocalGateway(plane, "default")
    offer = WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.MINIMAL, Isolation.STANDARD)})
    await client.cancel(await client.submit(command_spec()))
    sessions = [(await gateway.register(Registration(name="w", offer=offer))).session for _ in range(WORKERS)]
    syncs = {asyncio.create_task(gateway.sync(SyncRequest(session=s, number=1, want=1, wait=3))) for s in sessions}
    try:
        await wait_until(lambda: len(plane.workers._standby._demands) == WORKERS, "waiting syncs")
        plans.clear()
        for _ in range(20):
            job = await client.submit(command_spec())
            (done,), syncs = await asyncio.wait(syncs, return_when=asyncio.FIRST_COMPLETED)
            assert [claimed.ref.job_id for claimed in done.result().claimed] == [job]
        assert len(plans) < 10 * WORKERS
    finally:
        plane.workers.wake_all()
        await asyncio.gather(*syncs)
        await plane.close()
