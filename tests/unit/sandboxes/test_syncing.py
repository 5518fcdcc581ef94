"""A pause waits for other programs' writes only if it has many files to sync."""

import os
import time
from unittest import mock

import pytest

from blixard.sandboxes import syncing


@pytest.fixture
def syncfs():
    with mock.patch.object(syncing, "sync_file_system") as syncfs:
        yield syncfs


def test_few_files_are_synced_one_by_one(tmp_path, syncfs):
    work = tmp_path / "work"
    work.mkdir()
    (work / "file").touch()
    os.utime(work / "file", (0, 0))
    os.mkfifo(work / "pipe")
    (work / "link").symlink_to(tmp_path)
    with mock.patch.object(syncing, "sync_path") as fsync:
        syncing.sync_tree(tmp_path, since=work.stat().st_ctime - 60)
    assert {call.args[0] for call in fsync.call_args_list} == {tmp_path.parent, tmp_path, work, work / "file"}
    assert not syncfs.called


def test_only_changed_files_count_toward_the_limit(tmp_path, syncfs):
    for number in range(syncing.MAX_FSYNCS):
        (tmp_path / str(number)).touch()
    syncing.sync_tree(tmp_path, since=time.time() + 60)
    assert not syncfs.called
    syncing.sync_tree(tmp_path)
    assert syncfs.called


def test_an_unreadable_directory_is_synced_with_its_file_system(tmp_path, syncfs):
    with mock.patch("os.scandir", side_effect=PermissionError):
        syncing.sync_tree(tmp_path)
    assert syncfs.called
