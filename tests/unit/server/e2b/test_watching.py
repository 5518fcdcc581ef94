"""Events of the directory watcher, read after the changes so that no test depends on timing."""

import os

import pytest

from blixard.sandboxes.agent.e2b_helper import CHANGED, CREATED, REMOVED, RENAMED, WRITTEN, DirectoryWatcher
from blixard.sandboxes.agent.files import Uploads
from blixard.sandboxes.agent.messages import WriteChunk


@pytest.fixture
def events(tmp_path):
    watcher = DirectoryWatcher(str(tmp_path), recursive=True)
    yield lambda: [(os.path.relpath(path, tmp_path), kind) for path, kind in watcher.read()]
    os.close(watcher.file)


def upload(path, *pieces):
    uploads = Uploads()
    for at, data in enumerate(pieces):
        uploads.write(WriteChunk(1, str(path), data, at, at == len(pieces) - 1, "file_1"))


def test_a_file_in_a_new_directory_is_created_and_written(tmp_path, events):
    upload(tmp_path / "new/file", b"x")
    assert events() == [("new", CREATED), ("new/file", CREATED), ("new/file", WRITTEN)]


def test_an_upload_in_pieces_is_reported_under_its_name_even_if_it_is_gone(tmp_path, events):
    upload(tmp_path / "file", b"x", b"y")
    (tmp_path / "file").unlink()
    assert events() == [("file", CREATED), ("file", CHANGED), ("file", WRITTEN), ("file", REMOVED)]


def test_a_rename_is_no_write(tmp_path, events):
    (tmp_path / "a").write_text("x")
    (tmp_path / "a").rename(tmp_path / "b")
    assert events() == [("a", CREATED), ("a", WRITTEN), ("a", RENAMED), ("b", CREATED)]
