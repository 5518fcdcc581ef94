"""What a worker keeps of the blobs that its jobs need."""

from __future__ import annotations

import asyncio
import shutil
import threading
from pathlib import Path

import msgspec
import pytest

from blixard.domain.job_io.manifest import Manifest, ManifestFile
from blixard.errors import BlobNotFound
from blixard.execution.worker.local_files import LocalFiles
from tests.unit.execution.worker.fakes import FakeGateway
from tests.waiting import until_async


async def test_a_file_that_fails_while_another_one_is_awaited_is_told(tmp_path: Path) -> None:
    gateway = FakeGateway()
    slow, missing = gateway.add_blob(b"slow"), "7" * 64
    has_failed = asyncio.Event()
    fetch = gateway.fetch_blob

    async def fetch_slowly(digest: str, directory: Path) -> Path:
        if digest == missing:
            has_failed.set()
        else:
            await has_failed.wait()
            await asyncio.sleep(0.01)  # sleep: the other one must have failed before
        return await fetch(digest, directory)

    gateway.fetch_blob = fetch_slowly  # type: ignore[method-assign]  # one large file and one that is gone
    files = LocalFiles(gateway, tmp_path / "files")
    with pytest.raises(BlobNotFound):
        await files.pin([slow, missing], None)
    assert (await files.pin([slow], None))[slow].read_bytes() == b"slow"


async def test_a_file_that_a_job_names_twice_makes_room_when_the_job_has_ended(tmp_path: Path) -> None:
    gateway = FakeGateway()
    twice, other = gateway.add_blob(b"twice"), gateway.add_blob(b"other")
    files = LocalFiles(gateway, tmp_path / "files", limit=6)
    files.unpin(await files.pin([twice, twice], None))
    files.unpin(await files.pin([other], None))
    assert files.pin_ready([twice]) is None


async def test_what_a_job_has_removed_itself_makes_room_like_the_rest(tmp_path: Path) -> None:
    gateway = FakeGateway()
    removed, other = gateway.add_blob(b"removed"), gateway.add_blob(b"other")
    files = LocalFiles(gateway, tmp_path / "files", limit=6)
    found = await files.pin([removed], None)
    found[removed].unlink()  # at isolation minimal it can
    files.unpin(found)
    files.unpin(await files.pin([other], None))
    assert files.pin_ready([removed]) is None


async def test_entries_of_files_used_in_place_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.worker.local_files.MAX_ENTRIES", 3)
    gateway = FakeGateway()
    fetch = gateway.fetch_blob
    monkeypatch.setattr(gateway, "fetch_blob", lambda digest, _: fetch(digest, tmp_path / "store"))
    files = LocalFiles(gateway, tmp_path / "files")
    pinned, shared, *inputs = [gateway.add_blob(b"%d" % number) for number in range(6)]
    await files.pin([pinned], None)
    for digest in inputs:
        files.unpin(await files.pin([shared, digest], None))
    assert set(files._files) == {pinned, shared, inputs[-1]}
    assert len(list((tmp_path / "store").iterdir())) == 6


async def test_many_files_are_evicted_in_turns(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.worker.local_files.EVICTIONS_PER_TURN", 2)
    gateway = FakeGateway()
    files = LocalFiles(gateway, tmp_path / "files", limit=0)
    found = await files.pin([gateway.add_blob(b"%d" % number) for number in range(7)], None)
    files.unpin(found)
    assert sum(path.exists() for path in found.values()) == 5
    await until_async(lambda: not any(path.exists() for path in found.values()))


async def test_deletion_does_not_block_the_loop(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.worker.local_files.EVICTIONS_PER_TURN", 2)
    gateway = FakeGateway()
    files = LocalFiles(gateway, tmp_path / "files")
    files.unpin(await files.pin([gateway.add_blob(b"%d" % number) for number in range(7)], None))
    threads = []
    unlink = Path.unlink
    monkeypatch.setattr(Path, "unlink", lambda path: threads.append(threading.current_thread()) or unlink(path))
    await files.evict_unused()
    monkeypatch.undo()
    assert len(threads) == 7
    assert threading.current_thread() not in threads
    assert not list(files.downloads.iterdir())


def add_directory(gateway, **contents):
    files = tuple(ManifestFile(name, gateway.add_blob(content), name == "run") for name, content in contents.items())
    return gateway.add_blob(msgspec.json.encode(Manifest(files))) + "/"


async def test_deleted_files_are_fetched_again(tmp_path):
    gateway = FakeGateway()
    key = add_directory(gateway, a=b"first", b=b"second")
    files = LocalFiles(gateway, tmp_path / "files", limit=1)
    running = await files.pin([key], None)
    (running[key] / "a").unlink()
    shutil.rmtree(tmp_path / "files/blobs")
    assert files.pin_ready([key]) is None
    found = await files.pin([key], None)
    assert (found[key] / "a").read_bytes() == b"first"
    assert (running[key] / "b").read_bytes() == b"second"
    files.unpin(running)
    assert found[key].exists()
    files.unpin(found)
    assert not found[key].exists()


async def test_a_directory_is_built_once_and_evicted_with_its_files(tmp_path):
    gateway = FakeGateway()
    key = add_directory(gateway, a=b"same", run=b"same")
    files = LocalFiles(gateway, tmp_path / "files", limit=1)
    found = await files.pin([key], None)
    assert {path.name: path.stat().st_mode & 0o777 for path in found[key].iterdir()} == {"a": 0o444, "run": 0o555}
    assert files.pin_ready([key]) == found
    files.unpin(found)
    assert (found[key] / "a").read_bytes() == b"same"
    files.unpin(found)
    await files._trash.wait()
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []
    assert (await files.pin([key], None)) != found


async def test_the_files_of_directories_have_their_own_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.execution.worker.local_files.MAX_ENTRIES", 2)
    monkeypatch.setattr("blixard.execution.worker.local_files.MAX_MEMBERS", 5)
    gateway = FakeGateway()
    first, second = add_directory(gateway, a=b"1", b=b"2", c=b"3"), add_directory(gateway, a=b"4", b=b"5")
    files = LocalFiles(gateway, tmp_path / "files")
    files.unpin(await files.pin([first], None))
    assert first in files._files
    files.unpin(await files.pin([second], None))
    assert files.pin_ready([first]) is None
    assert files.pin_ready([second])


async def test_intact_downloads_survive_a_restart(tmp_path):
    gateway = FakeGateway()
    intact, damaged = gateway.add_blob(b"intact"), gateway.add_blob(b"damaged")

    async def start(name, limit=100):
        files = LocalFiles(gateway, tmp_path / name / "files", limit, tmp_path / "cache")
        await files.open()
        return files

    first, neighbor = await start("first"), await start("neighbor")
    found = await first.pin([intact, damaged], None)
    assert (await neighbor.pin([intact], None))[intact] != found[intact]
    await first.close()
    await neighbor.close()
    found[damaged].chmod(0o644)
    found[damaged].write_bytes(b"")
    del gateway.blobs[intact]
    second = await start("second")
    assert [path.read_bytes() for path in (await second.pin([intact, damaged], None)).values()] == [
        b"intact",
        b"damaged",
    ]
    await second.close()
    await (await start("smaller", limit=1)).close()
    assert not any(path.exists() for path in found.values())
