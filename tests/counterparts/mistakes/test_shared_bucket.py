"""Staging has production's ``storage.blob_url``, on SeaweedFS or in a directory."""

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
import sys

import obstore
import pytest

from tests.cluster.operator import Machine, form_cluster
from tests.counterparts import seaweed
from tests.counterparts.mistakes.fake_time import preload_faketime
from tests.integration.own_network import own_network
from tests.support import own_user, previous_release
from tests.support.processes import run
from tests.waiting import until, until_async

__all__ = ["own_network"]
pytestmark = pytest.mark.timeout(300)

LATER = "FAKETIME=+2m"
"""Makes every blob old enough for ``prune --unused``."""
MAIN = """
import runpy, select, time
time.sleep = lambda seconds: select.select([], [], [], seconds)
runpy.run_module("blixard", run_name="__main__")
"""
"""Under libfaketime, ``time.sleep`` fails with EINVAL, and a command calls it while another has the write lock."""
AS_SNAPSHOT = """
import pathlib, sys
from blixard.system import filesystem
identity = filesystem.identify_file(pathlib.Path(sys.argv.pop(1)))
filesystem.identify_file = lambda path: identity
"""
"""Gives a copy's database the original's inode, as it has on a cloned disk."""


@pytest.fixture(scope="module")
def s3(own_network, tmp_path_factory):
    command = seaweed.make_command(tmp_path_factory.mktemp("seaweed") / "s3")
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until(lambda: seaweed.create_bucket([]), "the bucket exists")
            yield seaweed.make_environment("127.0.0.1")
        finally:
            process.kill()


@pytest.fixture(params=["s3", pytest.param("file", marks=pytest.mark.release)])
def bucket(request, s3, tmp_path, monkeypatch):
    (tmp_path / "bucket").mkdir()
    url = f"s3://{seaweed.BUCKET}/{tmp_path.name}" if request.param == "s3" else f"file://{tmp_path}/bucket"
    for variable in (s3 | {"BLIXARD_STORAGE__BLOB_URL": url, "NO_FAKE_STAT": "1"}).items():
        monkeypatch.setenv(*variable)
    return obstore.store.from_url(url)


@pytest.fixture
async def add(bucket, tmp_path):
    async with contextlib.AsyncExitStack() as stack:

        def add_machine(name):
            machine = Machine(tmp_path, name)
            stack.push_async_callback(machine.kill)
            return machine

        yield add_machine


def list_blobs(bucket):
    return {entry["path"] for entry in bucket.list().collect() if entry["path"][2] == "/"}


def add_unused_blob(bucket):
    bucket.put(f"00/{'0' * 64}", b"unused")


def write_script(machine, text):
    script = machine.data_dir.with_name("job.py")
    script.write_text(f"print({text!r})")
    return str(script)


async def submit(machine, text):
    await machine.call("submit", write_script(machine, text))


async def prune(machine, *options, snapshot_of=None):
    """Return the number of deleted blobs, and the notes."""
    main = ("-c", AS_SNAPSHOT + MAIN, snapshot_of.data_dir / "blixard.db") if snapshot_of else ("-c", MAIN)
    arguments = ("--data-dir", machine.data_dir, "prune", "--unused", "--json", *options)
    code, output, notes = await run([*preload_faketime(LATER), sys.executable, *main, *arguments])
    assert code == ("kept_blobs" in output and "--dry-run" not in options), notes
    return json.loads(output)["blobs"], notes


def select_codes(status):
    return [alert["code"] for alert in status["troubles"] if alert["code"].startswith("blob")]


def copy(source, target):
    shutil.copytree(source.data_dir, target.data_dir, ignore=shutil.ignore_patterns("*.sock"))


async def test_restored_copied_and_empty_stores_delete_nothing(bucket, add, tmp_path):
    production, restored, copied, empty = map(add, ("production", "restored", "copied", "empty"))
    await submit(production, "before")
    await production.call("backup", str(tmp_path / "monday"))
    await restored.call("restore", str(tmp_path / "monday"))
    copy(production, copied)
    await submit(production, "since")
    for staging in (restored, copied, empty):
        _, notes = await prune(staging)
        assert len(list_blobs(bucket)) == 2
        assert "that this store does not reference" in notes
        assert notes.count("No blobs are deleted, because storage.blob_url belongs to") == 1
    assert "would keep 2 blobs" in (await prune(empty, "--dry-run"))[1]
    assert select_codes(await production.ask("status")) == []

    await restored.call("store", "takeover")
    await prune(restored)
    assert len(list_blobs(bucket)) == 1
    assert select_codes(await production.ask("status")) == ["blobs_not_owned"]


async def test_two_servers_keep_each_others_blobs(bucket, add, tmp_path):
    async def see_codes(machine, *codes):
        await machine.see(lambda status: select_codes(status) == list(codes), "status")

    production = add("production")
    restored = add("restored")
    await production.serve("--host", production.host, "--no-worker")
    await submit(production, "before")
    await production.call("backup", str(tmp_path / "monday"))
    await submit(production, "since")
    await restored.call("restore", "--paused", str(tmp_path / "monday"))
    await restored.serve("--host", restored.host, "--no-worker")
    await submit(restored, "restored")
    assert "kept_blobs" not in await production.ask("prune")

    await restored.call("store", "resume")
    await see_codes(production, "blobs_contested")
    assert (await production.ask("prune"))["kept_blobs"] == 1

    await restored.kill()
    await restored.call("store", "takeover")
    assert "is contested" in (await prune(restored))[1]
    assert len(list_blobs(bucket)) == 3

    await production.kill()
    await restored.call("store", "takeover")
    await see_codes(restored)


async def test_clone_advances_first(bucket, add):
    production, clone = add("production"), add("clone")
    await production.serve("--host", production.host)
    await until_async(lambda: any(entry["path"] == "owner" for entry in bucket.list().collect()))
    production.send(signal.SIGSTOP)
    copy(production, clone)
    production.send(signal.SIGCONT)
    add_unused_blob(bucket)
    deleted, notes = await prune(clone, snapshot_of=production)
    assert deleted == 0
    assert "is contested" in notes

    await production.see(lambda status: select_codes(status) == ["blobs_contested"], "status")
    async with own_user.async_client(base_url=production.url, follow_redirects=True) as session:
        metrics = (await session.get("/metrics")).text
        assert any("blobs_contested" in line and float(line.split()[-1]) == 1 for line in metrics.splitlines())
        assert "blixard store takeover" in (await session.get("/")).text
    assert production.log.count("is contested") == 1

    await production.call("store", "takeover")
    assert "belongs to another copy" in (await prune(clone, snapshot_of=production))[1]
    assert select_codes(await production.ask("status")) == []


@pytest.mark.release
async def test_clone_of_a_store_without_a_server(bucket, add):
    production, clone = add("production"), add("clone")
    await submit(production, "before")
    copy(production, clone)
    await submit(production, "since")
    assert "is contested" in (await prune(clone, snapshot_of=production))[1]
    assert len(list_blobs(bucket)) == 2


@pytest.mark.release
async def test_owner_survives_a_crash_compaction_and_renaming(bucket, add):
    production, renamed = add("production"), add("renamed")
    await production.serve("--port", "0")
    await submit(production, "kept")
    await production.kill()
    await production.call("compact")
    production.data_dir.rename(renamed.data_dir)
    add_unused_blob(bucket)
    for _, notes in await asyncio.gather(*(prune(renamed) for _ in range(3))):
        assert "No blobs" not in notes
    assert len(list_blobs(bucket)) == 1


@pytest.mark.release
async def test_upgrade_with_an_older_copy(bucket, add, monkeypatch, tmp_path):
    async def submit_with_old_release(text):
        arguments = ("--data-dir", production.data_dir, "submit", write_script(production, text))
        code, _, errors = await run([previous_release.blixard("0.6.0"), *arguments], cwd=tmp_path)
        assert code == 0, errors

    production, staging, laptop = map(add, ("production", "staging", "laptop"))
    await submit_with_old_release("before")
    copy(production, staging)
    await submit_with_old_release("since")

    with monkeypatch.context() as without_url:
        without_url.delenv("BLIXARD_STORAGE__BLOB_URL")
        await submit(laptop, "local")
    await laptop.serve("--port", "0")  # uploads its blob
    assert "has no owner" in (await prune(laptop))[1]
    assert "already held blobs" in (await prune(staging))[1]
    assert "is contested" in (await prune(production))[1]
    assert "is contested" in (await prune(staging))[1]
    assert len(list_blobs(bucket)) == 3


@pytest.mark.release
async def test_nodes_prune_concurrently_and_fail_over(bucket, add):
    async def advance(node):
        async with node.connect() as client:
            for _ in range(10):
                counts = await client.prune()
                assert "kept_blobs" not in counts

    nodes = [add(name) for name in ("one", "two", "three")]
    await form_cluster(nodes)
    add_unused_blob(bucket)
    await asyncio.gather(*map(advance, nodes))
    await nodes[0].kill()
    await nodes[1].see(lambda view: view["leader"] in (2, 3), "cluster", "status", code=1)
    await asyncio.gather(*map(advance, nodes[1:]))
    assert not any("is contested" in node.log for node in nodes)
