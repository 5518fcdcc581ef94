"""Locks that tell whether a process lives."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from blixard.system.locks import FileLock, is_free


def test_who_looks_at_the_same_time_is_not_taken_for_the_holder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = FileLock.create(tmp_path / "lock")
    assert not is_free(lock.path)
    lock.release()
    flock: Callable[[int, int], None] = fcntl.flock
    seen: list[bool] = []

    def look_twice(descriptor: int, operation: int) -> None:
        flock(descriptor, operation)
        monkeypatch.setattr(fcntl, "flock", flock)
        seen.append(is_free(lock.path))

    monkeypatch.setattr(fcntl, "flock", look_twice)
    assert is_free(lock.path)
    assert seen == [True]


def test_a_lock_needs_no_room_on_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", refuse)
    lock = FileLock.acquire(tmp_path / "lock", "pid 1")
    assert not is_free(lock.path)
    lock.release()
    assert is_free(lock.path)


def test_a_lock_on_a_disk_that_became_read_only_still_tells_who_lives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = FileLock.acquire(tmp_path / "lock")
    opening = os.open

    def open_to_read(path: Path, flags: int, mode: int = 0o777) -> int:
        if flags & (os.O_RDWR | os.O_WRONLY | os.O_CREAT):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        return opening(path, flags, mode)

    def refuse(path: Path, **_: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)

    monkeypatch.setattr(os, "open", open_to_read)
    monkeypatch.setattr(Path, "unlink", refuse)
    assert not is_free(lock.path)
    lock.release(remove=True)
    assert is_free(lock.path)
