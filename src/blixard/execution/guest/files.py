"""Writes a job's files into its sandbox in the guest, and sends back changed and new ones."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from typing import NamedTuple

from blixard.domain.artifact import OUTPUT
from blixard.execution.backends.files.output_files import find_files, open_file
from blixard.execution.backends.files.output_limits import OutputLimitExceeded, read_sandbox_limits
from blixard.execution.backends.files.output_links import format_link_placeholder, resolve_sandbox_link
from blixard.execution.backends.sandbox.plan import INSIDE_ID
from blixard.execution.guest.protocol import (
    CHUNK_BYTES,
    EntryKind,
    EntryWriter,
    FileEntry,
    Malformed,
    encode_attributes,
)

MAX_BYTES = 1 << 40
"""Effectively unlimited: the sandbox's file system enforces the real limit."""
OUTPUT_STREAM_PATH = f"binds/{OUTPUT}"
"""Path of the output directory in the returned file stream. It cannot collide with binds, which are numbered."""
_OTHERS = 0o022
_READ = 0o444
_ENTER = 0o111
_OWNER = stat.S_IRUSR | stat.S_IWUSR


class State(NamedTuple):
    mode: int
    size: int
    modified_ns: int
    changed_ns: int
    """The ctime. It reveals a change after which the job has restored the mtime, as tar and ``cp -p`` do."""


class FileExtractor(EntryWriter):
    """Extracts a file stream into the sandbox. The job owns everything but ``code/``, as Git and SSH require.

    Read-only binds are protected by their mounts.
    """

    def __init__(self, sandbox: str, *, as_root: bool) -> None:
        super().__init__(MAX_BYTES)
        self._sandbox = sandbox
        self._own = () if as_root else ("work/", "home/", "binds/")
        self._link = bytearray()
        self._path = ""
        self._is_own = False

    def end(self) -> None:
        """Close the last file at the end of the stream. Raises ``Malformed`` if the stream is incomplete."""
        self.close()
        if not self._reader.is_between_entries:
            raise Malformed("the job's file stream is truncated")

    def _begin(self, entry: FileEntry) -> None:
        self._path = os.path.join(self._sandbox, entry.path)
        self._is_own = entry.path.startswith(self._own)
        self._left = entry.size
        if entry.kind == EntryKind.DIRECTORY:
            os.mkdir(self._path)
            os.chmod(self._path, self._get_mode(entry) | (stat.S_IXUSR if self._is_own else _ENTER))
            self._chown_to_job()
        elif entry.kind == EntryKind.FILE:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            self._file = os.open(self._path, flags, 0o600)
            os.fchmod(self._file, self._get_mode(entry))
            self._chown_to_job()
            self._close_if_complete()
        elif entry.kind == EntryKind.LINK:
            self._link = bytearray()
        elif entry.kind == EntryKind.ATTRIBUTES:
            os.utime(self._path, ns=(entry.size, entry.size), follow_symlinks=False)
        else:
            raise Malformed("unexpected entry kind in the job's file stream")

    def _write_content(self, data: bytes | memoryview) -> None:
        if self._file < 0:
            self._link += data
            if not self._left:
                os.symlink(bytes(self._link), os.fsencode(self._path))
                self._chown_to_job()
            return
        super()._write_content(data)

    def _get_mode(self, entry: FileEntry) -> int:
        if not self._is_own:
            return (entry.mode & ~_OTHERS) | _READ
        # The job may read what the worker could read, and may change the copies of its inputs.
        return entry.mode | (stat.S_IRUSR if entry.path.startswith("binds/") else _OWNER)

    def _chown_to_job(self) -> None:
        if self._is_own:
            os.chown(self._path, INSIDE_ID, INSIDE_ID, follow_symlinks=False)


class ChangedFiles:
    """Records the state of writable binds before a job runs, and streams the changes afterwards."""

    def __init__(self, sandbox: str, names: frozenset[str]) -> None:
        self._sandbox = sandbox
        self._names = sorted(names)
        self._before: dict[str, State] = {}

    def snapshot(self) -> None:
        """Record the current state of the files, which matches the host's."""
        self._before = dict(self._walk())

    def stream(self) -> Iterator[bytes]:
        """Yield the changes as a file stream, in chunks of at most ``CHUNK_BYTES``."""
        now = dict(self._walk())
        directories = {path for path, state in self._before.items() if stat.S_ISDIR(state.mode)}
        for path in sorted(directories):  # The host must make these writable before it can change their entries.
            if not self._before[path].mode & stat.S_IWUSR and self._before[path] != now.get(path):
                yield from self._encode(path, self._before[path])
        for path in sorted(set(self._before) - set(now), reverse=True):
            yield FileEntry(EntryKind.REMOVED, path).encode()
        changed = sorted((path, state) for path, state in now.items() if self._before.get(path) != state)
        for path, state in changed:
            if not (path in directories and stat.S_ISDIR(state.mode)):
                yield from self._encode(path, state)
        for path, state in changed:
            yield encode_attributes(path, state.mode, state.modified_ns)

    def _walk(self) -> Iterator[tuple[str, State]]:
        for name in self._names:
            top = f"{self._sandbox}/binds/{name}"
            yield from self._stat(top)
            if os.path.isdir(top) and not os.path.islink(top):
                for parent, directories, files in os.walk(top):
                    for child in (*directories, *files):
                        yield from self._stat(os.path.join(parent, child))

    def _stat(self, path: str) -> Iterator[tuple[str, State]]:
        found = os.lstat(path)
        if stat.S_ISDIR(found.st_mode) or stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode):
            # Hidden files are empty, and a `chmod -R` that changes nothing must not count as writing to them.
            changed_ns = found.st_ctime_ns if found.st_size else 0
            yield path[len(self._sandbox) + 1 :], State(found.st_mode, found.st_size, found.st_mtime_ns, changed_ns)

    def _encode(self, path: str, state: State) -> Iterator[bytes]:
        mode, size = state.mode, state.size
        full = os.path.join(self._sandbox, path)
        if stat.S_ISDIR(mode):
            yield FileEntry(EntryKind.DIRECTORY, path, mode).encode()
        elif stat.S_ISLNK(mode):
            target = os.fsencode(os.readlink(full))
            yield FileEntry(EntryKind.LINK, path, mode, len(target)).encode() + target
        else:
            yield FileEntry(EntryKind.FILE, path, mode, size).encode()
            yield from _read_content(os.open(full, os.O_RDONLY | os.O_CLOEXEC), size)


def stream_output(sandbox: str) -> Iterator[bytes]:
    """Yield the output directory as a file stream. All of the job's processes must have exited."""
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        directory = os.open(f"{sandbox}/work/{OUTPUT}", flags)
    except OSError:  # The job removed or replaced the file.
        return
    try:
        if os.listdir(directory):
            yield FileEntry(EntryKind.DIRECTORY, OUTPUT_STREAM_PATH, stat.S_IRWXU).encode()
            yield from _encode_output(directory)
    finally:
        os.close(directory)


def _encode_output(directory: int) -> Iterator[bytes]:
    made: set[str] = set()
    links: list[str] = []
    try:
        for file in find_files(directory, read_sandbox_limits(directory), links=links):
            yield from _parent_entries(file.name, made)
            yield FileEntry(EntryKind.FILE, f"{OUTPUT_STREAM_PATH}/{file.name}", _OWNER, file.size).encode()
            yield from _read_content(open_file(directory, file.name), file.size)
        for name in links:
            text = os.fsencode(format_link_placeholder(resolve_sandbox_link(directory, name)))
            yield from _parent_entries(name, made)
            yield FileEntry(EntryKind.LINK, f"{OUTPUT_STREAM_PATH}/{name}", _OWNER, len(text)).encode() + text
    except OutputLimitExceeded as limit:
        yield from _parent_entries(limit.file.name, made)
        yield FileEntry(EntryKind.HOLLOW, f"{OUTPUT_STREAM_PATH}/{limit.file.name}", _OWNER, limit.file.size).encode()


def _parent_entries(name: str, made: set[str]) -> Iterator[bytes]:
    """Yield the parent directories of a file that have not been sent yet."""
    above = ""
    for part in name.split("/")[:-1]:
        above += f"/{part}"
        if above not in made:
            made.add(above)
            yield FileEntry(EntryKind.DIRECTORY, OUTPUT_STREAM_PATH + above, stat.S_IRWXU).encode()


def _read_content(descriptor: int, size: int) -> Iterator[bytes]:
    """Yield exactly the announced ``size`` bytes, padding with zeros if necessary, and close the file."""
    with open(descriptor, "rb") as file:
        while size:
            data = file.read(min(CHUNK_BYTES, size))
            if not data:
                data = bytes(min(CHUNK_BYTES, size))
            size -= len(data)
            yield data
