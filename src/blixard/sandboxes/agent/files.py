"""File operations of the sandbox agent.

They run inside the sandbox as its user, so paths resolve exactly as they do for its programs.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import io
import os
import re
import shutil
import stat
import tempfile
import time
from collections import deque
from typing import IO, NamedTuple

import msgspec

from blixard.domain.rules.limits import MAX_DIRECTORY_ENTRIES, MAX_FILES_PER_REQUEST, SMALL_FILE_BYTES
from blixard.sandboxes.agent import messages

MAX_UPLOADS = 16
"""Maximum number of concurrent chunked uploads. Starting another discards the oldest."""
STALLED_SECONDS = 5.0
"""An upload that is idle for this long is discarded if its space is needed, because its client may be gone."""
GENERATED_READ_BYTES = 64 * 1024
"""For files in /proc/sys, the kernel allocates the whole requested size, and rejects large requests."""
MAX_GENERATED_BYTES = 4 * messages.CHUNK_BYTES
FIRST_TIME = dt.datetime(2, 1, 1, tzinfo=dt.UTC).timestamp()
LAST_TIME = dt.datetime(9999, 1, 1, tzinfo=dt.UTC).timestamp()
"""File times are clamped to the range that ``datetime`` can represent in every time zone."""


def expand_home(path: str) -> str:
    """Expand a leading ``~`` to the home directory, as a shell does."""
    return os.path.expanduser(path) if path == "~" or path.startswith("~/") else path


class _PartialUpload(NamedTuple):
    file: IO[bytes]
    target: str
    written_at: float


class Uploads:
    """Chunked file uploads. A file is linked into place with its last chunk, so an aborted upload leaves nothing."""

    def __init__(self) -> None:
        self._open: dict[tuple[str, str], _PartialUpload] = {}
        self._completed: deque[tuple[str, str]] = deque(maxlen=MAX_UPLOADS)
        """Recently finished uploads, whose last chunk may be resent if the reply was lost."""

    def write(self, command: messages.WriteChunk) -> bool:
        """Write a chunk, and publish the file if it is the last. Return False if earlier chunks were lost."""
        for path, data in command.files.items():
            self.write(messages.WriteChunk(command.number, path, data, 0, True, command.id))
        upload = (command.id, command.path)
        if upload in self._completed:
            return True
        target = os.path.realpath(expand_home(command.path))  # follow symlinks, as programs do
        if os.path.isdir(target):
            raise IsADirectoryError(f"{command.path} is a directory")
        if upload in self._open:
            file = self._open.pop(upload).file
        elif command.at:
            return False
        else:
            try:
                os.makedirs(os.path.dirname(target), exist_ok=True)
            except (FileExistsError, NotADirectoryError):
                raise NotADirectoryError(f"{command.path!r}: a parent path is a file, not a directory") from None
            # A single-chunk upload needs no temporary file.
            file = io.BytesIO() if command.last else _open_unnamed(os.path.dirname(target))
        try:
            file.seek(command.at)
            file.truncate()
            file.write(command.data)
            file.flush()
            if command.last:
                _publish(file, target, command.id)
                self._completed.append(upload)
        except BaseException:
            file.close()
            raise
        if command.last:
            file.close()
            return True
        self._open[upload] = _PartialUpload(file, target, time.monotonic())
        if len(self._open) > MAX_UPLOADS:
            self._open.pop(next(iter(self._open))).file.close()
        return True

    def discard(self, command: messages.DiscardUpload) -> None:
        if (upload := self._open.pop((command.id, command.path), None)) is not None:
            upload.file.close()

    def measure_deleted(self, command: messages.MeasureDeleted) -> int:
        """Return the disk usage of open files that have no name, including unfinished uploads."""
        if self._open and self._unnamed_bytes() > command.free:
            for key, upload in list(self._open.items()):
                if time.monotonic() - upload.written_at > STALLED_SECONDS:
                    self._open.pop(key).file.close()
        return self._unnamed_bytes()

    def _unnamed_bytes(self) -> int:
        """Sum the sizes of unnamed files. An upload counts only by how much it exceeds the file that it replaces."""
        sizes = _unnamed_files()
        for target, file in {upload.target: upload.file for upload in self._open.values()}.items():
            with contextlib.suppress(OSError, KeyError):  # a new file, or one on another file system
                inode = os.fstat(file.fileno()).st_ino
                sizes[inode] = max(0, sizes[inode] - os.stat(target).st_blocks * 512)
        return sum(sizes.values())


def _open_unnamed(directory: str) -> IO[bytes]:
    """Create an unnamed file that can be linked later. The ``tempfile`` fallback must be copied instead."""
    try:
        return open(os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600), "r+b")
    except OSError:  # the file system lacks O_TMPFILE
        return tempfile.TemporaryFile(dir=directory)


def _publish(file: IO[bytes], target: str, key: str) -> None:
    """Link the finished file into place, atomically replacing any existing file."""
    mode = 0o644
    with contextlib.suppress(FileNotFoundError):
        mode = stat.S_IMODE(os.stat(target).st_mode)
    part = os.path.join(os.path.dirname(target), f".{key}.part")
    try:
        os.fchmod(file.fileno(), mode)
        # Passing src_dir_fd makes os.link() follow the /proc symlink. Its value is ignored for an absolute path.
        os.link(f"/proc/self/fd/{file.fileno()}", part, src_dir_fd=file.fileno())
    except OSError:  # the data is in memory, or the file system cannot link unnamed files
        try:
            with open(part, "wb") as copy:
                file.seek(0)
                shutil.copyfileobj(file, copy)
                os.fchmod(copy.fileno(), mode)
        except BaseException:  # for example, a full disk
            with contextlib.suppress(OSError):
                os.unlink(part)
            raise
    os.replace(part, target)


def read_chunk(command: messages.ReadChunk) -> messages.FileChunk:
    """Read a chunk of a regular file. Raise ``ValueError``, without blocking, for other types such as FIFOs."""
    fd = os.open(expand_home(command.path), os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        status = os.fstat(fd)
        if stat.S_ISDIR(status.st_mode):
            raise ValueError(f"{command.path!r} is not a file: it is a directory")
        if not stat.S_ISREG(status.st_mode):
            raise ValueError(f"{command.path!r} is not a file")
        if not command.may_see_processes and status.st_dev == os.stat("/proc").st_dev:
            raise ValueError(f"{command.path!r} can expose secrets, so reading it requires the `submit` scope")
        mode = status.st_mode & 0o777
        if not status.st_blocks and status.st_size <= GENERATED_READ_BYTES:
            return msgspec.structs.replace(_read_generated(fd, command), mode=mode)
        return messages.FileChunk(os.pread(fd, messages.CHUNK_BYTES, command.at), status.st_size, mode)
    finally:
        os.close(fd)


def _read_generated(fd: int, command: messages.ReadChunk) -> messages.FileChunk:
    """Read a file that may misreport its size, as those in /proc and /sys do. Only reading it all reveals the size."""
    data = bytearray()
    while part := os.read(fd, GENERATED_READ_BYTES):
        data += part
        if len(data) > MAX_GENERATED_BYTES:
            raise ValueError(f"{command.path!r} has more than {MAX_GENERATED_BYTES} bytes; read it with a command")
    return messages.FileChunk(bytes(data[command.at : command.at + messages.CHUNK_BYTES]), len(data))


def arrange(command: messages.ArrangeFiles) -> None:
    for path, mode in command.directories.items():
        _ensure_directory(expand_home(path), mode)
    for path in filter(os.path.islink, map(expand_home, command.unlinked)):
        os.unlink(path)
    for path, target in command.links.items():
        with contextlib.suppress(FileNotFoundError):
            os.unlink(expand_home(path))
        os.symlink(target, expand_home(path))
    for path, mode in command.modes.items():
        if _get_mode(os.stat(expand_home(path))) != mode:  # A granted path may belong to another user.
            os.chmod(expand_home(path), mode)


def _ensure_directory(path: str, mode: int) -> None:
    if os.path.islink(path):
        os.unlink(path)
    if not os.path.isdir(path):
        os.makedirs(path)
        os.chmod(path, mode | stat.S_IRWXU)
    elif not os.access(path, os.W_OK | os.X_OK):
        os.chmod(path, stat.S_IMODE(os.stat(path).st_mode) | stat.S_IRWXU)


def remove(command: messages.RemovePath) -> None:
    path = expand_home(command.path)
    if os.path.isdir(path) and not os.path.islink(path):
        if _has_mounts(path):  # rmtree would empty the directory before failing
            raise ValueError(f"{path!r} is part of the sandbox itself; remove its contents instead")
        shutil.rmtree(path)
    else:
        os.unlink(path)


def _has_mounts(directory: str) -> bool:
    """Return whether there is a mount point, such as the working directory, at or below the directory."""
    below = os.path.join(os.path.realpath(directory), "")
    return any(os.path.join(mount_point, "").startswith(below) for mount_point in list_mount_points())


def list_mount_points() -> set[str]:
    with open("/proc/self/mountinfo", "rb") as mounts:  # mountinfo escapes spaces as \040.
        escaped = [os.fsdecode(line.split()[4]) for line in mounts]
    return {re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path) for path in escaped}


def _unnamed_files() -> dict[int, int]:
    """Return the disk usage, by inode, of unlinked files that any process holds open."""
    disk = os.stat(os.path.expanduser("~")).st_dev
    sizes: dict[int, int] = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process has exited
            for fd in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    status = os.stat(f"/proc/{pid}/fd/{fd}")
                    if status.st_nlink == 0 and status.st_dev == disk:
                        sizes[status.st_ino] = status.st_blocks * 512
    return sizes


def list_directory(command: messages.ListDirectory) -> list[messages.DirectoryEntry]:
    if command.after is not None:
        return _list_with_contents(expand_home(command.path), command.after)
    listing: list[messages.DirectoryEntry] = []
    with os.scandir(expand_home(command.path)) as entries:
        for entry in entries:
            if len(listing) >= MAX_DIRECTORY_ENTRIES:
                raise ValueError(
                    f"{command.path!r} has more than {MAX_DIRECTORY_ENTRIES} entries; list it with a command"
                )
            with contextlib.suppress(FileNotFoundError):  # deleted in the meantime
                listing.append(_to_directory_entry(entry))
    return sorted(listing, key=lambda entry: entry.name)


def _list_with_contents(path: str, after: str) -> list[messages.DirectoryEntry]:
    """Return as many entries following ``after`` as fit in one reply, with the contents of small files."""
    with os.scandir(path) as entries:
        following = sorted((entry for entry in entries if _name(entry) > after), key=_name)
    listing: list[messages.DirectoryEntry] = []
    remaining = messages.CHUNK_BYTES
    for entry in following:
        with contextlib.suppress(FileNotFoundError):  # deleted in the meantime
            described = _to_directory_entry(entry)
            if described.kind == "file" and described.size <= SMALL_FILE_BYTES:
                with contextlib.suppress(PermissionError):  # reported if the file is read individually
                    piece = read_chunk(messages.ReadChunk(0, entry.path, 0))
                    if piece.size == len(piece.data):
                        described = msgspec.structs.replace(described, data=piece.data)
            listing.append(described)
            remaining -= len(described.data or b"")
        if remaining < SMALL_FILE_BYTES or len(listing) >= MAX_FILES_PER_REQUEST:
            break
    return listing


def _name(entry: os.DirEntry[str]) -> str:
    return _to_text(entry.name)


def _to_text(path: str) -> str:
    return os.fsencode(path).decode(errors="replace")


def _to_directory_entry(entry: os.DirEntry[str]) -> messages.DirectoryEntry:
    status = entry.stat(follow_symlinks=False)
    changed_at = dt.datetime.fromtimestamp(min(max(status.st_mtime, FIRST_TIME), LAST_TIME), dt.UTC)
    target = None
    if stat.S_ISLNK(status.st_mode):
        with contextlib.suppress(PermissionError):  # some links in /proc
            target = os.readlink(entry.path)
    return messages.DirectoryEntry(
        _name(entry),
        _get_file_type(status),
        status.st_size,
        changed_at,
        mode=_get_mode(status),
        target=None if target is None else _to_text(target),
        is_lossy=any(_to_text(text).encode() != os.fsencode(text) for text in (entry.name, target or "")),
    )


def _get_mode(status: os.stat_result) -> int:
    return status.st_mode & (0o1777 if stat.S_ISDIR(status.st_mode) else 0o777)


def _get_file_type(status: os.stat_result) -> str:
    if stat.S_ISLNK(status.st_mode):
        return "link"
    if stat.S_ISDIR(status.st_mode):
        return "directory"
    return "file" if stat.S_ISREG(status.st_mode) else "other"
