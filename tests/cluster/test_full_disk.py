"""Jobs fill the disk of a real server and those of a real cluster, and the operator follows the manual."""

import asyncio
import contextlib
import os
import sys
import tarfile
import time
from pathlib import Path

import apsw
import msgspec
import pytest

from blixard.core.storage.free_pages import PAGE_BYTES
from blixard.core.storage.hiqlite.disk import DATABASE, LOG_BYTES, find_snapshot, measure_disk
from blixard.domain.job import NewJob
from blixard.errors import StoreFull
from blixard.protocol.jobs import SubmitRequest
from tests.cluster.large_store import make_store
from tests.cluster.operator import Machine, form_cluster, program
from tests.cluster.served import command_spec
from tests.support.disks import fill_disk, small_disk
from tests.support.processes import run
from tests.waiting import PATIENCE, until_async

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
MIB = 1 << 20
FILLER = SubmitRequest(
    spec=command_spec("true", queue="filler"),
    jobs=[NewJob(arguments=msgspec.Raw(msgspec.json.encode(["x" * 50_000])))] * 10,
)
WORKFLOW = """
import os, sys, time
import blixard

app = blixard.App("disk")

@app.job(isolation="minimal")
def child():
    return 42

@app.job(workflow=True, isolation="minimal")
def parent(go):
    while not os.path.exists(go):
        time.sleep(0.1)
    return child.submit().result()

if __name__ == "__main__":
    print(parent.submit(sys.argv[1]).id)
"""


@contextlib.asynccontextmanager
async def small_machines(directory, count, mebibytes):
    async with contextlib.AsyncExitStack() as stack:
        machines = [Machine(directory, f"node-{number}") for number in range(count)]
        for machine in machines:
            stack.enter_context(small_disk(machine.data_dir, mebibytes))
            stack.push_async_callback(machine.kill)
        yield machines


async def list_alerts(machine):
    return [alert["code"] for alert in (await machine.ask("status"))["troubles"]]


def has_space(status):
    return not any(alert["code"].startswith("disk") for alert in status["troubles"])


async def fill_with_jobs(machine, client):
    """Submit and cancel large jobs until they are refused, and return their ids. `status` must warn before that."""
    await machine.call("queue", "set", "filler", "--concurrency", "1")
    await machine.call("queue", "pause", "filler")
    ids = []

    async def add_jobs():
        added = (await client.submit_many(FILLER)).ids
        await asyncio.gather(*map(client.cancel, added))
        ids.extend(added)

    while "disk_low" not in [alert.code for alert in await client.troubles()]:
        await add_jobs()
    assert "The disk is nearly full" in await machine.call("status")

    async def stays_full():
        """A node's snapshot frees the space of its log."""
        with contextlib.suppress(StoreFull):
            while True:
                await add_jobs()
        return "disk_full" in await list_alerts(machine)

    await until_async(stays_full)
    return ids


@pytest.mark.parametrize(("count", "mebibytes"), [(1, 64), (3, 400)], ids=["server", "cluster"])
async def test_jobs_fill_the_disk(tmp_path, count, mebibytes):
    go = tmp_path / "go"
    (tmp_path / "flow.py").write_text(WORKFLOW)
    worker = Machine(tmp_path, "worker")
    async with small_machines(tmp_path, count, mebibytes) as machines, contextlib.AsyncExitStack() as stack:
        first = machines[0]
        await (form_cluster(machines) if count > 1 else first.serve("--host", first.host))
        stack.push_async_callback(worker.stop)
        await worker.work(first.url)
        client = await stack.enter_async_context(first.connect())
        script = f"until [ -e {go} ]; do sleep 0.1; done; head -c 1000000 /dev/urandom > out/file; echo done"
        running = await client.submit(command_spec(script))
        environment = os.environ | {"BLIXARD_SERVER": first.url}
        code, workflow, errors = await run([sys.executable, "flow.py", go], cwd=tmp_path, env=environment)
        assert code == 0, errors

        ids = await fill_with_jobs(first, client)
        if count > 1:  # A later snapshot frees a log file, which must not end the refusals.
            (first.data_dir / "filling").write_bytes(bytes(20 * MIB))
        refusal = await first.call("submit", "--", "true", code=125)
        assert "the disk is full" in refusal
        assert "blixard prune" in refusal
        with pytest.raises(StoreFull, match="reserve"):
            await client.put_blob(bytes(5 * MIB))

        go.touch()
        assert (await client.result(running, timeout=PATIENCE)).state == "completed"
        assert (await client.job(running)).attempt == 1
        assert await first.call("logs", running) == "done\n"
        await until_async(lambda: "new jobs are refused" in worker.log, "the workflow waits")

        await first.call("prune", *ids)
        assert (await client.result(workflow.strip(), timeout=PATIENCE)).state == "completed"
        for machine in machines:
            await machine.call("run", "--isolation", "minimal", "--", "true")
            await machine.see(has_space, "status")
            assert "left the cluster" not in machine.log


@pytest.mark.parametrize("restarts", [False, True])
async def test_prune_works_after_the_reserve_is_used_up(tmp_path, restarts):
    async with small_machines(tmp_path, 1, 32) as (server,):
        await server.serve("--host", server.host)
        async with server.connect() as client:
            ids = await fill_with_jobs(server, client)
        await server.call("token", "create", "audited", "--scope", "read")
        if restarts:
            await server.stop()
        fill_disk(server.data_dir / "output")
        if restarts:
            await server.serve("--host", server.host)
        await server.call("prune", *ids)
        await server.call("submit", "--", "true")
        assert (server.data_dir / "blixard.db").stat().st_size < 2 * MIB


async def test_files_fill_the_disk(tmp_path):
    worker = Machine(tmp_path, "worker")
    async with small_machines(tmp_path, 1, 64) as (server,), contextlib.AsyncExitStack() as stack:
        await server.serve("--host", server.host)
        stack.push_async_callback(worker.stop)
        await worker.work(server.url)
        client = await stack.enter_async_context(server.connect())
        spec = command_spec("head -c 35000000 /dev/urandom > out/file")
        stored = await client.submit(spec)
        await client.result(stored, timeout=PATIENCE)

        async def submit_until_stuck():
            job_id = await client.submit(spec)

            async def is_explained():
                _, output, errors = await run(program(server.data_dir, "logs", job_id))
                return "disk is full" in output + errors

            await until_async(is_explained)
            return job_id

        cancelled = await submit_until_stuck()
        await client.cancel(cancelled)
        assert (await client.result(cancelled, timeout=PATIENCE)).state == "cancelled"

        waiting = await submit_until_stuck()
        two_minutes_ago = time.time() - 120
        for blob in server.data_dir.glob("blobs/??/*"):
            os.utime(blob, (two_minutes_ago, two_minutes_ago))
        await server.call("prune", stored)
        await client.prune(unused=True)
        assert (await client.result(waiting, timeout=PATIENCE)).state == "completed"
        assert (await client.job(waiting)).attempt == 1


async def test_a_snapshot_fits_in_the_documented_space(tmp_path):
    source = Machine(tmp_path, "source")
    await make_store(source, 98 * MIB)
    async with small_machines(tmp_path, 3, 500) as machines:
        await form_cluster(machines, "--from", str(source.data_dir))
        stores = [machine.data_dir / "store" for machine in machines]
        async with machines[0].connect() as client:
            for store in stores:
                disk = measure_disk(store)
                with (store.parent / "filling").open("wb") as file:
                    os.posix_fallocate(file.fileno(), 0, disk.free - int(1.1 * (disk.database + LOG_BYTES)))
            before = {find_snapshot(store) for store in stores}
            async with asyncio.timeout(3 * PATIENCE):
                while before & {find_snapshot(store) for store in stores}:
                    await client.submit(FILLER.spec)
        assert (await machines[0].ask("cluster", "status"))["tolerates"] == 1
        assert [machine.log for machine in machines if "left the cluster" in machine.log] == []


async def test_compact_converts_one_node_at_a_time(tmp_path):
    source = Machine(tmp_path, "source")
    await make_store(source, 10 * MIB)
    with contextlib.closing(apsw.Connection(str(source.data_dir / "blixard.db"))) as connection:
        connection.execute("PRAGMA auto_vacuum = NONE; VACUUM; DELETE FROM jobs WHERE seq > 500")  # As in release 0.4.
    async with small_machines(tmp_path, 3, 400) as machines:
        first, _, node = machines
        await form_cluster(machines, "--from", str(source.data_dir))
        assert "a server is running" in await node.call("compact", code=2)
        await node.stop()
        sizes = await node.ask("compact")
        assert sizes["bytes_after"] < sizes["bytes_before"] / 2
        await first.call("submit", "--id", "meanwhile", "--", "true")
        await node.serve()
        await node.call("prune", *(f"old-{number:09d}" for number in range(2, 501)))
        for machine in machines:
            listed = await machine.see(lambda jobs: len(jobs) == 2, "jobs")
            assert "meanwhile" in [job["id"] for job in listed]
            assert "left the cluster" not in machine.log
        with contextlib.closing(apsw.Connection(str(node.data_dir / "store" / DATABASE))) as connection:
            assert connection.pragma("page_count") * PAGE_BYTES < sizes["bytes_after"]


async def test_staged_jobs_of_release_0_4_survive_a_full_disk(tmp_path):
    compat = Path(__file__).parents[1] / "compat"
    staged = msgspec.json.decode((compat / "data-killed-28c0cfa2.json").read_bytes())["intake"]
    async with small_machines(tmp_path, 1, 64) as (host,):
        with tarfile.open(compat / "data-killed-28c0cfa2.tar.xz") as archive:
            for member in archive:
                name = Path(member.name).name
                if name in {"blixard.db", "blixard.db-wal"}:
                    (host.data_dir / name).write_bytes(archive.extractfile(member).read())
        fill_disk(host.data_dir / "filling")
        assert "the disk is full" in await host.call("submit", "--", "true", code=125)
        (host.data_dir / "filling").unlink()
        listed = [job["id"] for job in await host.ask("jobs", "--limit", "1000")]
        assert {listed.count(job_id) for job_id in staged} == {1}
