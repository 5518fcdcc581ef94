"""Leases that are kept between jobs, and the snapshots of running VMs."""

import asyncio

import pytest

from blixard.errors import Conflict, LimitExceeded, MachineLost, NotSupportedHere, Unavailable
from blixard.execution.vm import checkpoints
from tests.unit.execution.vm.rig import need, running, service


async def run_jobs(rig, *needs):
    """Request all VMs at once, and return each job's index and VM in the order in which they ran."""
    ran = []

    async def job(index):
        lease = await rig.acquire(needs[index])
        ran.append((index, lease.id))
        await rig.manager.release(lease, broken=False)

    await asyncio.gather(*map(job, range(len(needs))))
    return ran


async def test_waiting_jobs_reuse_a_lease_but_overtake_nobody(tmp_path):
    async with running(tmp_path, max_vms=1) as rig:
        order, vms = zip(*await run_jobs(rig, service(), service(), service("blue"), service(), need()), strict=True)
        assert order == (0, 1, 2, 3, 4)
        assert vms[0] == vms[1]
        assert len(set(vms)) == 4


async def test_a_full_router_takes_back_an_idle_lease_but_not_a_fork(tmp_path):
    async with running(tmp_path, max_vms=2) as rig:
        kept = await rig.manager.start_vm(service())
        fork = await rig.manager.fork_vm(kept)
        assert await run_jobs(rig, service(), service()) == [(0, kept), (1, kept)]
        lease = await rig.acquire(need())
        assert {vm.id for vm in rig.manager.list_vms()} == {fork, lease.id}


async def test_without_auto_create_jobs_wait_while_a_lease_is_left(tmp_path):
    async with running(tmp_path, auto_create=False, max_jobs_per_vm=2) as rig:
        kept = await rig.manager.start_vm(service())
        first, second, third = await asyncio.gather(
            *(run_jobs(rig, service()) for _ in range(3)), return_exceptions=True
        )
        assert first == second == [(0, kept)]
        assert isinstance(third, NotSupportedHere)


@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_vm_with_full_memory_gets_no_further_job(tmp_path, is_idle):
    async with running(tmp_path) as rig:
        lease = await rig.acquire(service())
        if is_idle:
            await rig.manager.release(lease, broken=False)
        rig.machine(lease.id).private_bytes = 250 << 20
        await rig.until(lambda: rig.manager.get_vm(lease.id).private_memory == 250 << 20)
        assert not lease.lost.done()
        await rig.manager.release(lease, broken=False)
        assert (await rig.acquire(service())).id != lease.id
        assert lease.lost.result() == "the VM is using 250 MiB of its 256 MiB"


async def test_a_named_vm_must_be_idle_and_in_the_namespace(tmp_path):
    async with running(tmp_path) as rig:
        kept = await rig.manager.start_vm(service())
        with pytest.raises(Conflict):
            await rig.manager.acquire(service("blue"), vm_id=kept)
        assert (await rig.manager.acquire(service(), vm_id=kept)).id == kept
        with pytest.raises(Conflict):
            await rig.manager.acquire(service(), vm_id=kept)


async def test_only_named_snapshots_count_toward_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "MAX_SNAPSHOTS", 1)
    async with running(tmp_path) as rig:
        vms = rig.manager
        source = await vms.start_vm(service())
        await vms.stop_vm(await vms.fork_vm(source))
        rig.hypervisor.faults["snapshot"] = [MachineLost("for a test")]
        with pytest.raises(MachineLost):
            await vms.snapshot_vm(source)
        name, second = await asyncio.gather(vms.snapshot_vm(source), vms.snapshot_vm(source), return_exceptions=True)
        assert isinstance(second, LimitExceeded)
        assert [path.name for path in vms.directory.glob("vm_*.*")] == [name]
        await vms.stop_vm(source)
        assert [vms.get_vm(await vms.fork_vm(name)).namespace for _ in range(2)] == ["red", "red"]


async def test_a_snapshot_reserves_memory_until_it_ends(tmp_path, monkeypatch):
    async with running(tmp_path, memory_mb=512) as rig:
        vms, started, finish = rig.manager, asyncio.Event(), asyncio.Event()

        async def fail_slowly(*_):
            started.set()
            await finish.wait()
            raise MachineLost("for a test")

        monkeypatch.setattr(rig.hypervisor, "snapshot", fail_slowly)
        source = await vms.start_vm(service())
        snapshot = asyncio.create_task(vms.snapshot_vm(source))
        await started.wait()
        snapshot.cancel()
        job = asyncio.create_task(rig.acquire(need()))
        with pytest.raises(Unavailable, match="no capacity"):
            await vms.start_vm(service())
        finish.set()
        lease = await job
        assert {vm.id for vm in vms.list_vms()} == {source, lease.id}


async def test_a_full_worker_can_take_a_snapshot(tmp_path):
    async with running(tmp_path, memory_mb=256) as rig:
        name = await rig.manager.snapshot_vm(await rig.manager.start_vm(service()))
        assert (rig.manager.directory / name).exists()


async def test_a_snapshot_takes_the_memory_of_a_spare(tmp_path):
    async with running(tmp_path, memory_mb=512) as rig:
        source = await rig.manager.start_vm(service())
        await rig.manager.expect_job()
        await rig.manager.snapshot_vm(source)
        await rig.until(lambda: [vm.id for vm in rig.manager.list_vms()] == [source])
        await rig.manager.fork_vm(source)
