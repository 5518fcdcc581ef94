"""What is particular to blobs and logs as local files: damage, torn tails, sharing, limits on open files."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import stat
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from obstore.store import MemoryStore

from blixard.core.storage.files.blobs import READ_BYTES, LocalBlobStore, verify_chunks
from blixard.core.storage.files.logs import MAX_OPEN_LOGS, MAX_RECORD_BYTES, LocalLogStore, LogAppend, _has_frame
from blixard.core.storage.files.object_blobs import ObjectBlobStore
from blixard.domain.job_io.log import LogRecord
from blixard.domain.rules.limits import MAX_QUARANTINE_SECONDS
from blixard.errors import BlobNotFound, ConfigError, StoreFull, StoreUnavailable
from blixard.infrastructure.stores import open_blob_store
from tests.ports import refusing_port
from tests.waiting import PATIENCE


def log_file(directory: Path) -> Path:
    (found,) = directory.rglob("*.log")
    return found


def append(data: bytes, *, ended: bool = False, job: str = "job", offset: int | None = None) -> LogAppend:
    records = [LogRecord(1, "stdout", data)] if data else []
    return LogAppend(namespace="default", job_id=job, attempt=1, records=records, ended=ended, offset=offset)


async def text(logs: LocalLogStore, job: str = "job") -> tuple[bytes, bool]:
    page = await logs.read("default", job, 1, 0, 100_000_000)
    return b"".join(entry.data for entry in page.entries), page.ended


async def test_a_damaged_blob_is_set_aside_and_can_be_uploaded_again(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path)
    digest = await blobs.put(b"content")
    path = await blobs.open_path(digest)
    assert path is not None
    path.chmod(0o600)
    path.write_bytes(b"CONTENT")
    with pytest.raises(StoreUnavailable, match=f"{digest} does not match"):
        await blobs.get(digest)
    assert (tmp_path / "quarantine" / digest).read_bytes() == b"CONTENT"
    with pytest.raises(BlobNotFound):
        await blobs.get(digest)
    await blobs.put(b"content")
    assert await blobs.get(digest) == b"content"


async def test_a_slow_reader_of_a_damaged_blob_leaves_the_one_that_was_uploaded_again(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path)
    content = os.urandom(3 * READ_BYTES)
    digest = await blobs.put(content)
    (tmp_path / digest[:2] / digest).chmod(0o600)
    (tmp_path / digest[:2] / digest).write_bytes(bytes(len(content)))
    slow = blobs.read(digest)
    await anext(slow)
    with pytest.raises(StoreUnavailable, match="does not match"):
        await blobs.get(digest)
    await blobs.put(content)
    with pytest.raises(StoreUnavailable, match="does not match"):
        [piece async for piece in slow]
    assert await blobs.get(digest) == content


async def test_a_slow_reader_of_a_damaged_object_leaves_the_one_that_was_uploaded_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    objects = MemoryStore()
    blobs = ObjectBlobStore(objects)
    digest = await ObjectBlobStore(objects).put(b"content")  # A process does not repeat its own recent write.
    objects.put(f"{digest[:2]}/{digest}", b"CONTENT")

    async def upload_behind(pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for piece in pieces:
            yield piece
        await blobs.put(b"content")

    with monkeypatch.context() as patched:
        patched.setattr(
            "blixard.core.storage.files.object_blobs.verify_chunks",
            lambda digest, pieces: verify_chunks(digest, upload_behind(pieces)),
        )
        with pytest.raises(StoreUnavailable, match="does not match"):
            await blobs.get(digest)
    assert await blobs.get(digest) == b"content"


async def test_a_blob_cut_short_is_replaced_by_the_next_put(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path)
    digest = await blobs.put(b"content")
    path = await blobs.open_path(digest)
    assert path is not None
    path.chmod(0o600)
    path.write_bytes(b"con")
    await blobs.put(b"content")
    assert await blobs.get(digest) == b"content"


async def test_blobs_are_read_only_files_in_a_private_directory(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path / "blobs")
    path = await blobs.open_path(await blobs.put(b"content"))
    assert path is not None
    assert stat.S_IMODE(path.stat().st_mode) == 0o444
    assert stat.S_IMODE((tmp_path / "blobs").stat().st_mode) == 0o700
    assert path.parent.name == path.name[:2]


async def test_a_blob_and_its_name_are_synced_before_it_is_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    real = os.fsync

    def note(descriptor: int) -> None:
        synced.append(os.path.realpath(f"/proc/self/fd/{descriptor}"))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    digest = await LocalBlobStore(tmp_path).put(b"content")
    assert Path(synced[0]).parent == tmp_path / "tmp"
    assert synced[1:] == [str(tmp_path), str(tmp_path / digest[:2])]


async def test_leftovers_of_a_crash_are_removed_when_they_are_old(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path)
    digest = await blobs.put(b"content")
    leftover = tmp_path / "tmp" / "tmph4lf_000"
    leftover.write_bytes(b"x")
    assert await blobs.remove_leftovers(older_than=3_600) == 0
    foreign = leftover.with_name("notes.txt")
    foreign.touch()
    os.utime(foreign, (0, 0))
    os.utime(leftover, (0, 0))
    assert await blobs.remove_leftovers(older_than=3_600) == 1
    assert not leftover.exists()
    assert await blobs.get(digest) == b"content"


async def test_damaged_objects_are_kept_aside_for_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore()
    blobs = ObjectBlobStore(store)
    digest = await blobs.put(b"content")
    await store.put_async(f"quarantine/{digest}", b"CONTENT")
    await blobs.remove_leftovers(older_than=0)
    assert (await store.head_async(f"quarantine/{digest}"))["size"] == 7
    monkeypatch.setattr("blixard.core.storage.files.object_blobs.MAX_QUARANTINE_SECONDS", -10.0)
    await blobs.remove_leftovers(older_than=0)
    with pytest.raises(FileNotFoundError):
        await store.head_async(f"quarantine/{digest}")
    assert await blobs.get(digest) == b"content"


async def test_damaged_blobs_are_kept_aside_for_a_time(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path)
    digest = await blobs.put(b"content")
    path = tmp_path / digest[:2] / digest
    path.chmod(0o600)
    path.write_bytes(b"CONTENT")
    os.utime(path, (0, 0))
    with pytest.raises(StoreUnavailable, match="does not match its digest"):
        await blobs.get(digest)
    aside = tmp_path / "quarantine" / digest
    await blobs.remove_leftovers(older_than=0)
    assert aside.exists()
    assert [each async for each in blobs.list_digests()] == []
    os.utime(aside, (time.time() - MAX_QUARANTINE_SECONDS - 1,) * 2)
    await blobs.remove_leftovers(older_than=0)
    assert not aside.exists()


async def test_putting_again_makes_a_blob_young(tmp_path: Path) -> None:
    blobs = LocalBlobStore(tmp_path)
    digest = await blobs.put(b"content")
    path = await blobs.open_path(digest)
    assert path is not None
    os.utime(path, (0, 0))
    await blobs.put(b"content")
    assert (await blobs.stat(digest)).stored_at > 1_000_000


@pytest.mark.integration
async def test_an_object_store_that_does_not_answer_is_unavailable_to_whoever_lists(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Anything else would end the hourly pass through all blobs, and with it the server."""
    for name, value in (("ALLOW_HTTP", "true"), ("ACCESS_KEY_ID", "x"), ("SECRET_ACCESS_KEY", "x")):
        monkeypatch.setenv(f"AWS_{name}", value)
    with refusing_port() as port:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
        with pytest.raises(StoreUnavailable, match="is unreachable"):
            [digest async for digest in open_blob_store("s3://blobs").list_digests()]


def test_a_location_chooses_the_store(tmp_path: Path) -> None:
    assert isinstance(open_blob_store(tmp_path), LocalBlobStore)
    assert isinstance(open_blob_store(str(tmp_path)), LocalBlobStore)
    assert isinstance(open_blob_store("s3://bucket/prefix"), ObjectBlobStore)
    with pytest.raises(ConfigError, match="ftp://"):
        open_blob_store("ftp://host/x")


@settings(max_examples=60, deadline=None)
@given(st.lists(st.binary(min_size=1, max_size=300), min_size=1, max_size=8), st.data())
def test_a_tail_torn_by_a_crash_is_ignored_and_written_over(pieces: list[bytes], data: st.DataObject) -> None:
    async def run(directory: Path) -> None:
        logs = LocalLogStore(directory)
        ends = []
        for piece in pieces:
            await logs.append([append(piece)])
            ends.append(log_file(directory).stat().st_size)
        await logs.close()
        file = log_file(directory)
        size = data.draw(st.integers(0, ends[-1]))
        garbage = data.draw(st.sampled_from([b"", b"\0" * 20, b"\xff" * 20]))
        with file.open("r+b") as writable:
            writable.truncate(size)
            writable.seek(size)
            writable.write(garbage)
        whole = b"".join(piece for piece, end in zip(pieces, ends, strict=True) if end <= size)
        again = LocalLogStore(directory)
        assert await text(again) == (whole, False)
        await again.append([append(b"more", ended=True)])
        assert await text(again) == (whole + b"more", True)
        await again.close()

    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(Path(directory)))


@pytest.mark.parametrize(
    "size", [MAX_RECORD_BYTES - 1, MAX_RECORD_BYTES, MAX_RECORD_BYTES + 1, 5 * MAX_RECORD_BYTES + 7]
)
async def test_a_long_piece_of_output_is_kept_whole(tmp_path: Path, size: int) -> None:
    logs = LocalLogStore(tmp_path)
    content = os.urandom(size)
    await logs.append([append(content, ended=True)])
    assert await text(logs) == (content, True)
    smallest = await logs.read("default", "job", 1, 0, 1)
    assert len(smallest.entries) >= 1
    await logs.close()


async def test_a_long_log_is_taken_up_again_where_it_ended(tmp_path: Path) -> None:
    content = os.urandom(3_000_000)
    first = LocalLogStore(tmp_path)
    await first.append([append(content)])
    await first.close()
    second = LocalLogStore(tmp_path)
    await second.append([append(content[2_999_000:] + b"tail", offset=2_999_000, ended=True)])
    got, ended = await text(second)
    assert hashlib.sha256(got).digest() == hashlib.sha256(content + b"tail").digest()
    assert ended
    await second.close()


def open_files() -> int:
    return len(list(Path("/dev/fd").iterdir()))


async def test_open_files_are_bounded_and_interleaved_appends_stay_whole(tmp_path: Path) -> None:
    logs = LocalLogStore(tmp_path)
    jobs = [f"job{number}" for number in range(MAX_OPEN_LOGS * 2)]
    before = open_files()
    for part in (b"a", b"b", b"c"):
        await logs.append([append(part, job=job) for job in jobs])
    assert open_files() <= before + MAX_OPEN_LOGS + 5
    for job in jobs:
        assert await text(logs, job) == (b"abc", False)
    await logs.close()


async def test_a_blob_that_is_collected_while_it_is_looked_at_is_not_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LocalBlobStore(tmp_path)
    locate = store._path

    def locate_and_collect(digest):
        path = locate(digest)
        path.unlink(missing_ok=True)
        return path

    for use in (store.stat, store.ensure, lambda digest: anext(store.read(digest))):
        digest = await store.put(b"wanted")
        with monkeypatch.context() as patch:
            patch.setattr(store, "_path", locate_and_collect)
            with pytest.raises(BlobNotFound):
                await use(digest)


async def test_output_of_another_process_wakes_only_its_followers(tmp_path, monkeypatch):
    reader = LocalLogStore(tmp_path)
    writer = LocalLogStore(tmp_path)
    has_frame = Mock(wraps=_has_frame)
    monkeypatch.setattr("blixard.core.storage.files.logs._has_frame", has_frame)
    own, *others = [asyncio.create_task(reader.wait("default", "job", n, 0, PATIENCE)) for n in range(1, 11)]
    await asyncio.sleep(0)
    await writer.append([append(b"news")])
    assert await own
    for other in others:
        other.cancel()
    await asyncio.wait(others)
    await writer.close()
    assert sum(call.args[0] != log_file(tmp_path) for call in has_frame.call_args_list) == len(others)
    assert reader.followers._timer is None


async def test_half_a_frame_is_nothing_to_read(tmp_path: Path) -> None:
    """Else a follower of a job whose server died while it wrote would look again and again without a pause."""
    logs = LocalLogStore(tmp_path)
    await logs.append([append(b"whole")])
    end = (await logs.read("default", "job", 1)).next_offset
    await logs.append([append(b"torn")])
    await logs.close()
    os.truncate(log_file(tmp_path), end + 10)
    assert not await logs.wait("default", "job", 1, end, 0.1)
    assert not await logs.wait("default", "job", 1, 3, 0.1)  # no place where a frame begins
    await logs.append([append(b"next")])
    assert await logs.wait("default", "job", 1, end, PATIENCE)
    await logs.close()


async def test_a_log_whose_copy_met_a_full_disk_can_be_copied_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there, here = LocalLogStore(tmp_path / "there"), LocalLogStore(tmp_path / "here")
    await there.append([append(b"all", ended=True)])
    key = ("default", "job", 1)
    frames = await there.read_frames(key, 0)

    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "write", refuse)
        with pytest.raises(StoreFull):
            await here.append_frames(key, 0, frames)
    assert await here.append_frames(key, 0, frames)
    assert await text(here) == (b"all", True)
    await there.close()
    await here.close()


async def test_a_follower_in_another_process_hears_by_looking(tmp_path: Path) -> None:
    """Two stores on one directory stand for two processes: they share nothing but the files."""
    writer, reader = LocalLogStore(tmp_path), LocalLogStore(tmp_path)

    async def follow() -> bytes:
        pages = [page async for page in reader.watch("default", "job", 1)]
        return b"".join(entry.data for page in pages for entry in page.entries)

    following = asyncio.ensure_future(follow())
    for number in range(5):
        await writer.append([append(b"%d" % number, ended=number == 4)])
    assert await asyncio.wait_for(following, PATIENCE) == b"01234"
    await writer.close()
    await reader.close()
