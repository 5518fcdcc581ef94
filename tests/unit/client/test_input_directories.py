"""Which entries of an input directory are sent, and how they are uploaded."""

import asyncio
import hashlib
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from blixard.client.inputs.scan import DirectoryScan
from blixard.client.inputs.upload import upload_directory
from blixard.client.links.link import Link
from blixard.core.storage.files.temp_blob import check_expected
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.protocol.transport.blob_transfer import SMALL_BLOB_BYTES, BlobUploader


def write(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)


def test_links_are_followed_only_to_visible_files_inside(tmp_path):
    write(tmp_path, "outside", "blobs/x", "data/a", "data/.env", "data/.git/config", "data/sub/b")
    skipped = {"up": "../outside", "blob": "../blobs/x", "env": ".env", "git": ".git/config", "dir": "sub", "no": "x"}
    for name, target in {**skipped, "good": "sub/b", "chain": "env"}.items():
        (tmp_path / "data" / name).symlink_to(target)
    os.mkfifo(tmp_path / "data/pipe")
    scan = DirectoryScan(tmp_path / "data", "input")
    assert [file.path for file in scan.files] == ["a", "good", "sub/b"]
    assert all(repr(name) in scan.describe_skipped() for name in (*skipped, "chain", "pipe", ".env", ".git"))


def test_a_snapshot_may_link_to_its_own_blobs(tmp_path):
    hub = tmp_path / ".cache/hub"
    write(hub, "token", "models--a/blobs/1", "models--b/blobs/2")
    snapshot = hub / "models--a/snapshots/rev"
    snapshot.mkdir(parents=True)
    (hub / "models--a/blobs/3").symlink_to("../../token")
    for name, target in {"own": "blobs/1", "other": "../models--b/blobs/2", "token": "blobs/3"}.items():
        (snapshot / name).symlink_to(f"../../{target}")
    assert [file.path for file in DirectoryScan(snapshot, "input").files] == ["own"]


def test_a_snapshot_may_link_to_shared_blobs(tmp_path):
    weights, linked, outside = (f"blobs/{digit * 2}/{digit * 64}" for digit in "abc")
    write(tmp_path, "token", weights, f"{weights}.refs", "blobs/notes", "blobs/bb/other", f"private/{'c' * 64}")
    (tmp_path / linked).symlink_to("../../token")
    (tmp_path / "blobs/cc").symlink_to("../private")
    snapshot = tmp_path / "models--a/snapshots/rev"
    snapshot.mkdir(parents=True)
    (tmp_path / "models--a/blobs").mkdir()
    for number, target in enumerate([weights, linked, outside, f"{weights}.refs", "blobs/notes"]):
        (tmp_path / f"models--a/blobs/{number}").symlink_to(f"../../{target}")
        (snapshot / str(number)).symlink_to(f"../../blobs/{number}")
    (snapshot / "direct").symlink_to(tmp_path / weights)
    assert DirectoryScan(snapshot, "input").files == []
    write(tmp_path, "blobs/.huggingface-shared-blobs", "private/.huggingface-shared-blobs")
    assert [file.path for file in DirectoryScan(snapshot, "input").files] == ["0"]
    assert DirectoryScan(tmp_path / "models--a/blobs", "input").files == []


@pytest.mark.parametrize("limit", ["MAX_DIRECTORY_FILES", "MAX_DIRECTORY_DEPTH", "MAX_BLOB_BYTES"])
def test_limits(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(f"blixard.client.inputs.scan.{limit}", 1)
    write(tmp_path, "a", "sub/b")
    with pytest.raises(LimitExceeded, match=limit):
        DirectoryScan(tmp_path, "input")


async def test_only_missing_files_are_uploaded_with_progress(tmp_path, monkeypatch):
    monkeypatch.setattr("blixard.protocol.transport.progress.PROGRESS_SECONDS", 0)
    write(tmp_path, "known", "new")
    sent, reports, has_reported = [], [], asyncio.Event()

    def report(text):
        reports.append(text)
        has_reported.set()

    class Server(Link):
        @property
        def _link(self):
            return self

        async def find_missing_blobs(self, digests):
            return [digest for digest in digests if digest != hashlib.sha256(b"known").hexdigest()]

        async def put_blob(self, content):
            await has_reported.wait()
            sent.append(content if isinstance(content, bytes) else content.read_bytes())
            return hashlib.sha256(sent[-1]).hexdigest()

    await upload_directory(Server(), DirectoryScan(tmp_path, "input"), report)
    assert sent[:-1] == [b"new"]
    assert "0 of 1 files" in reports[0]
    assert "1 of 1 files" in reports[-1]


async def test_a_file_is_sent_with_the_digest_of_the_manifest(tmp_path):
    content = bytes(SMALL_BLOB_BYTES + 1)
    (tmp_path / "a").write_bytes(content)
    digests = []

    async def change_file(missing):
        (tmp_path / "a").write_bytes(content + b"x")
        return missing

    async def put(upload):
        digests.append(upload.digest)
        check_expected(hashlib.sha256(content + b"x").hexdigest(), upload.digest)

    uploader = BlobUploader(AsyncMock(return_value=False), put)
    server = SimpleNamespace(find_missing_blobs=change_file, put_blob=uploader.upload)
    with pytest.raises(InvalidRequest, match="changed during the upload"):
        await upload_directory(server, DirectoryScan(tmp_path, "input"), print)
    assert digests == [hashlib.sha256(content).hexdigest()]


async def test_a_small_file_that_changes_after_it_was_hashed_is_refused(tmp_path):
    write(tmp_path, "a", "b")

    async def change_file(missing):
        (tmp_path / "b").write_text("c")
        return missing

    server = SimpleNamespace(find_missing_blobs=change_file, _link=AsyncMock())
    with pytest.raises(InvalidRequest, match="/b changed during the upload"):
        await upload_directory(server, DirectoryScan(tmp_path, "input"), print)
    server._link.put_blobs.assert_not_called()
