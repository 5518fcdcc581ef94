"""The versions of granted files that a VM has received. Only those may be replaced when it writes back."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import stat
from collections.abc import Iterator, Mapping

import msgspec

DATABASE_SUFFIX = re.compile("-(wal|shm|journal)$")
_DATABASES = b"SQLite format 3\0", b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83"
"""The magic bytes of a SQLite database and of its write-ahead log."""
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class Version(msgspec.Struct, frozen=True):
    """Identifies a file's state. Unlike the mtime, the ctime also reveals a change by ``cp -p`` or rsync."""

    mode: int
    size: int
    inode: int
    changed_ns: int

    @classmethod
    def from_stat(cls, found: os.stat_result) -> Version:
        return cls(found.st_mode, found.st_size, found.st_ino, found.st_ctime_ns)


class SeenFiles:
    """Compares the host's files with ``versions``. A ``key`` is a file's name in the stream.

    On the host, a file is the entry ``name`` of the open directory ``parent``.
    """

    def __init__(self, versions: Mapping[str, Version]) -> None:
        self._versions = dict(versions)
        self._digests: dict[str, bytes] = {}
        self._databases: dict[str, bool] = {}

    def record(self, key: str, content: Iterator[bytes]) -> Iterator[bytes]:
        """Pass on the content that is being sent. If reading it fails, the file counts as not seen."""
        version = self._versions.pop(key, None)
        if version is None:
            yield from content
            return
        digest = hashlib.sha256()
        for chunk in content:
            digest.update(chunk)
            yield chunk
        self._versions[key], self._digests[key] = version, digest.digest()

    def get_permissions(self, key: str, default: int) -> int:
        version = self._versions.get(key)
        return default if version is None else version.mode & 0o777

    def is_unchanged(self, key: str, mode: int, digest: bytes | None) -> bool:
        """Return whether a file with this ``st_mode`` and content is the one that was sent."""
        return key in self._digests and (self._versions[key].mode, self._digests[key]) == (mode, digest)

    def is_unseen(self, key: str, parent: int, name: str) -> bool:
        """Return whether the host has a version that was not sent. A database's files are judged together."""
        database, stem = DATABASE_SUFFIX.sub("", key), DATABASE_SUFFIX.sub("", name)
        if database not in self._databases:  # Decide once, before any of the database's files is written.
            self._databases[database] = any(
                _is_database(parent, stem + suffix) and self._differs(database + suffix, parent, stem + suffix)
                for suffix in ("", "-wal")
            )
        return self._databases[database] or self._differs(key, parent, name)

    def _differs(self, key: str, parent: int, name: str) -> bool:
        try:
            found = os.stat(name, dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError:
            return False
        sent = self._versions.get(key)
        if sent is None:
            return True
        if stat.S_ISDIR(found.st_mode):  # Its entries are compared one by one.
            return not stat.S_ISDIR(sent.mode)
        return Version.from_stat(found) != sent and not self.is_unchanged(key, found.st_mode, read_digest(parent, name))


def read_digest(parent: int, name: str) -> bytes | None:
    """Return the digest of a file's content or a symlink's target, or None for anything else."""
    with contextlib.suppress(OSError):
        mode = os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode
        if stat.S_ISLNK(mode):
            return hashlib.sha256(os.readlink(os.fsencode(name), dir_fd=parent)).digest()
        if stat.S_ISREG(mode):
            with open(os.open(name, _READ, dir_fd=parent), "rb") as file:
                return hashlib.file_digest(file, "sha256").digest()
    return None


def _is_database(parent: int, name: str) -> bool:
    with contextlib.suppress(OSError):
        if stat.S_ISREG(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode):
            with open(os.open(name, _READ, dir_fd=parent), "rb") as file:
                return file.read(len(_DATABASES[0])).startswith(_DATABASES)
    return False
