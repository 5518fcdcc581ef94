"""Blobs in an S3 bucket, as a person sets it up: real commands against a real server that checks who asks."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import obstore
import pytest

from tests.cluster.operator import Machine
from tests.counterparts.object_rig import ObjectServer, object_server
from tests.ports import refusing_port
from tests.support.manual import Section
from tests.support.runbooks import open_site

PROGRAM = "import os, pathlib\npathlib.Path(os.environ['BLIXARD_OUTPUT'], 'made.txt').write_text('kept')\n"


@pytest.fixture(scope="module")
def objects() -> Iterator[ObjectServer]:
    with object_server() as started:
        yield started


@pytest.fixture
async def machine(tmp_path: Path, objects: ObjectServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    """A machine that has a job with files of before, and is told to use the bucket from now on."""
    made = Machine(tmp_path, "one")
    (tmp_path / "program.py").write_text(PROGRAM)
    await made.call("run", str(tmp_path / "program.py"))
    for name, value in objects.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("BLIXARD_SERVER__PORT", "0")
    monkeypatch.setenv("BLIXARD_STORAGE__BLOB_URL", "s3://blobs/test")
    yield made
    await made.kill()


def local_blobs(machine: Machine) -> list[str]:
    return sorted(path.name for path in machine.data_dir.glob("blobs/??/*"))


@pytest.mark.timeout(180)
async def test_what_was_kept_here_moves_and_what_is_new_goes_there(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await machine.serve()
    assert not (machine.data_dir / "blobs").exists()
    assert await machine.call("artifacts", "last", "made.txt", "--output", "-") == "kept"
    (tmp_path / "new.py").write_text("# another one\n" + PROGRAM)
    job = (await machine.call("submit", str(tmp_path / "new.py"))).strip()
    assert (await machine.ask("job", job))["state"] == "pending"
    assert not (machine.data_dir / "blobs").exists()
    await machine.kill()
    (tmp_path / "third.py").write_text("# a third one\n" + PROGRAM)
    with refusing_port() as port:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
        await machine.serve()  # the queue works without
        refused = await machine.call("submit", str(tmp_path / "third.py"), code=125)
    assert "the object store is unreachable or rejected the request" in refused
    assert "Debug source" not in refused + machine.log


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("AWS_SECRET_ACCESS_KEY", "wrong", "signature"),
        pytest.param("AWS_ACCESS_KEY_ID", "nobody", "does not exist", marks=pytest.mark.release),
        pytest.param("BLIXARD_STORAGE__BLOB_URL", "s3://missing", "bucket does not exist", marks=pytest.mark.release),
    ],
)
async def test_a_bucket_that_cannot_be_used_is_refused_at_the_start(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, name: str, value: str, reason: str
) -> None:
    before = local_blobs(machine)
    monkeypatch.setenv(name, value)
    refused = await machine.call("serve", "--no-worker", code=2)
    assert re.search(f"storage.blob_url cannot be used: .*{reason}", refused)
    assert local_blobs(machine) == before != []


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [1, 3])
async def test_migrate_blobs_and_back(tmp_path_factory, objects, monkeypatch, count):
    ((setting, *_),) = Section("production.md", "Store blobs in S3").blocks
    name, url = setting.replace("my-bucket", f"blobs/{count}").split("=")
    for variable in objects.environment.items():
        monkeypatch.setenv(*variable)
    async with open_site(tmp_path_factory) as site:
        hosts = [await site.add() for _ in range(count)]
        if count == 1:
            hosts[0].unit["BLIXARD_SERVER__PORT"] = "0"
            await hosts[0].start()
        else:
            await site.create_cluster(hosts)
        await hosts[0].run_old_job()
        for host in hosts:
            host.unit[name] = url
        await site.restart_and_check()

        await asyncio.gather(*(host.shut_down() for host in hosts))
        bucket = obstore.store.from_url(url)
        for host in hosts:
            (moved,) = host.data_dir.glob("blobs.moved-*")
            shutil.rmtree(moved)
            blobs = obstore.store.LocalStore(host.data_dir / "blobs", mkdir=True)
            for entry in bucket.list().collect():
                blobs.put(entry["path"], bucket.get(entry["path"]).bytes())
            del host.unit[name]
        await asyncio.gather(*(host.start() for host in hosts))
        await site.restart_and_check()
