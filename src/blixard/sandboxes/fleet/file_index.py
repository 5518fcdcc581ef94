"""Recognizes the files of a stopped sandbox that have not changed since its last checkpoint.

A file is identified by its inode and change time. Unlike the modification time, a program cannot set these.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

TICK_SECONDS = 0.01
"""The longest step of the clock from which Linux takes file times."""
Signature = tuple[int, int, int]


class FileIndex(msgspec.Struct, frozen=True):
    """The signature of each file at a time when it had the content that ``manifest`` describes."""

    manifest: list[str]
    signatures: dict[bytes, Signature]


def get_signature(status: os.stat_result) -> Signature:
    return status.st_ino, status.st_ctime_ns, status.st_size


def read_index(path: Path, manifest: Sequence[str]) -> dict[bytes, Signature]:
    """Return the signatures, or none if the index is missing, corrupt or for another checkpoint."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        index = msgspec.msgpack.decode(path.read_bytes(), type=FileIndex)
        if index.manifest == list(manifest):
            return index.signatures
    return {}


def write_index(path: Path, manifest: Sequence[str], root: bytes, names: Iterable[bytes]) -> None:
    """Record that these files below ``root`` match ``manifest``. If that fails, the next pause reads them all."""
    with contextlib.suppress(OSError):
        path.unlink(missing_ok=True)
        now = _probe_change_time(path.parent)
        if now is None:
            return
        signatures = {}
        for name in names:
            with contextlib.suppress(PermissionError):
                status = os.lstat(root + b"/" + name)
                if status.st_ctime_ns < now:  # Otherwise, the next change could get the same time.
                    signatures[name] = get_signature(status)
        path.write_bytes(msgspec.msgpack.encode(FileIndex(list(manifest), signatures)))


def _probe_change_time(directory: Path) -> int | None:
    """Return the file system's current time, or None if a write through ``mmap`` can leave a file's times unchanged.

    That happens on tmpfs, when the page was read first.
    """
    time.sleep(TICK_SECONDS)
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(b"\0")
        with mmap.mmap(file.fileno(), 1) as mapped:
            mapped.read_byte()
            os.utime(file.fileno(), ns=(0, 0))
            # Written by the kernel, so that a full disk causes an error instead of SIGBUS.
            with Path("/dev/zero").open("rb", buffering=0) as zeros:
                zeros.readinto(mapped)
        status = os.fstat(file.fileno())
    return status.st_ctime_ns if status.st_mtime_ns else None
