"""Agent-side snapshots: the working and home directories, or ``/tmp``, as a gzipped tar archive.

Archives are packed and unpacked only inside a sandbox. Granted paths that are mounted in these directories are skipped.
"""


# pathlib would normalize link targets and entry names.
# ruff: noqa: PTH101, PTH103, PTH108, PTH114, PTH115, PTH123, PTH208, PTH211

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import tarfile
import time
import zlib
from collections.abc import Iterator

from blixard.domain.rules.limits import KIB, MIB
from blixard.execution.backends.sandbox.plan import HOME, TEMPORARY, WORK
from blixard.sandboxes.agent import messages
from blixard.sandboxes.agent.files import list_mount_points

ROOTS = (WORK, HOME)
MIN_ENTRY_BYTES = 4 * KIB
"""The least that an entry counts toward the size limit, which thus also limits the number of entries."""
_XATTR = "SCHILY.xattr."
_GZIP = 31
"""The ``wbits`` value that makes zlib write the gzip format."""


class Packer:
    """Packs one chunk per command, so that the agent keeps serving programs during a snapshot."""

    def __init__(self) -> None:
        self._chunks: Iterator[bytes] = iter(())

    def pack(self, command: messages.PackFiles) -> bytes:
        if command.is_first:
            self._chunks = self._start(command.max_bytes)
        return next(self._chunks)

    def _start(self, max_bytes: int) -> Iterator[bytes]:
        return _compress(_pack(ROOTS, max_bytes, None), level=1)


class TmpPacker(Packer):
    def __init__(self) -> None:
        super().__init__()
        self.report = messages.TmpReport()

    def _start(self, max_bytes: int) -> Iterator[bytes]:
        self.report = messages.TmpReport()
        return _compress(_pack((TEMPORARY,), max_bytes, self.report), level=0)  # Compression would delay the pause.


def _compress(parts: Iterator[bytes], level: int) -> Iterator[bytes]:
    compressor, buffer = zlib.compressobj(level, wbits=_GZIP), bytearray()
    for part in parts:
        buffer += compressor.compress(part)
        if len(buffer) >= messages.SNAPSHOT_CHUNK_BYTES:
            yield bytes(buffer)
            buffer.clear()
    buffer += compressor.flush()
    yield bytes(buffer)
    yield b""


def _pack(roots: tuple[str, ...], max_bytes: int, report: messages.TmpReport | None) -> Iterator[bytes]:
    """Yield a tar archive. With a ``report``, omit unreadable entries and those beyond the limits, rather than fail."""
    deadline = time.monotonic() + messages.TMP_PACK_SECONDS
    mounted, size = list_mount_points(), 0
    names: dict[int, str] = {}
    paths = [f"{root}/{name}" for root in roots for name in os.listdir(root)]
    while paths:
        if (path := paths.pop()) in mounted:
            continue
        entry, file = tarfile.TarInfo(path.removeprefix("/")), None
        try:
            status = os.lstat(path)
            needed = max(status.st_size if stat.S_ISREG(status.st_mode) else 0, MIN_ENTRY_BYTES)
            if report is not None and (size + needed > max_bytes or time.monotonic() > deadline):
                _omit(report, path)
                continue
            if stat.S_ISDIR(status.st_mode):
                entry.type = tarfile.DIRTYPE
                paths += (f"{path}/{name}" for name in os.listdir(path))
            elif stat.S_ISLNK(status.st_mode):
                entry.type, entry.linkname = tarfile.SYMTYPE, os.readlink(path)
            elif not stat.S_ISREG(status.st_mode):
                continue
            elif status.st_nlink > 1 and status.st_ino in names:
                entry.type, entry.linkname = tarfile.LNKTYPE, names[status.st_ino]
            else:
                entry.size, file = status.st_size, open(path, "rb")  # noqa: SIM115 -- closed below
                names[status.st_ino] = entry.name
        except FileNotFoundError:  # deleted in the meantime
            continue
        except OSError as error:
            if report is not None:
                _omit(report, path)
                continue
            raise ValueError(f"cannot add {path!r} to the snapshot: {error.strerror}") from error
        if report is not None:
            report.packed += 1
        with file or contextlib.nullcontext():
            entry.mode, entry.mtime = status.st_mode & 0o777, int(status.st_mtime)
            if entry.isreg() or entry.isdir():
                entry.pax_headers = _read_xattrs(path)
            size = _add_size(size, entry, max_bytes)
            yield entry.tobuf()
            for at in range(0, entry.size, MIB):
                assert file is not None
                length = min(MIB, entry.size - at)
                yield file.read(length).ljust(length, b"\0")  # Pad in case a program truncated the file.
            yield bytes(-entry.size % tarfile.BLOCKSIZE)
    # Readers ignore what follows the end marker. Random bytes there give each snapshot its own digest, even if
    # another namespace has a sandbox with the same files.
    yield bytes(2 * tarfile.BLOCKSIZE) + os.urandom(16)


def _omit(report: messages.TmpReport, path: str) -> None:
    report.omitted += 1
    if len(report.examples) < messages.MAX_TMP_EXAMPLES:
        report.examples.append(os.fsencode(path).decode(errors="replace"))


def _read_xattrs(path: str) -> dict[str, str]:
    try:
        names = [name for name in os.listxattr(path) if name.startswith("user.") and "=" not in name]
        return {_XATTR + name: os.fsdecode(os.getxattr(path, name)) for name in names}
    except OSError:  # the file system has none
        return {}


def _add_size(size: int, entry: tarfile.TarInfo, max_bytes: int) -> int:
    size += max(entry.size, MIN_ENTRY_BYTES)
    if size > max_bytes:
        raise ValueError(f"the snapshot's files exceed the limit of {max_bytes // MIB} MiB (sandbox.disk)")
    return size


def unpack(command: messages.UnpackFiles) -> None:
    """Unpack an archive into a new sandbox, and delete it. Raises ``ValueError`` if it is invalid or too large."""
    mounted = tuple(f"{path}/" for path in list_mount_points() if _is_inside(path, ROOTS))
    directories, size = [], 0
    try:
        with open(command.path, "rb") as file, tarfile.open(fileobj=file, mode="r|gz") as archive:
            os.unlink(command.path)
            for entry in archive:
                size = _add_size(size, entry, command.max_bytes)
                if entry.issym() and os.path.islink(f"/{entry.name}"):  # links to granted files exist from the start
                    continue
                if not f"{(path := _member_path(entry.name, ROOTS))}/".startswith(mounted):
                    _create(archive, entry, path, ROOTS, mounted)
                    directories += [(path, entry)] * entry.isdir()
    except (tarfile.TarError, zlib.error) as error:
        raise ValueError(f"the snapshot is not a valid archive: {error}") from error
    for path, entry in reversed(directories):  # Finish directories last, since they may be read-only.
        _set_attributes(path, entry)


def restore_tmp(archive_path: str) -> None:
    """Restore as much of ``/tmp`` as possible from an archive, if there is one. The size of ``/tmp`` limits this."""
    roots = (TEMPORARY,)
    directories = []
    with (
        contextlib.suppress(OSError, tarfile.TarError, zlib.error),
        tarfile.open(archive_path, mode="r|gz") as archive,
    ):
        mounted = tuple(f"{path}/" for path in list_mount_points() if _is_inside(path, roots))
        for entry in archive:
            with contextlib.suppress(OSError, ValueError):
                if not f"{(path := _member_path(entry.name, roots))}/".startswith(mounted):
                    _create(archive, entry, path, roots, mounted)
                    directories += [(path, entry)] * entry.isdir()
    for path, entry in reversed(directories):
        with contextlib.suppress(OSError):
            _set_attributes(path, entry)


def _create(
    archive: tarfile.TarFile, entry: tarfile.TarInfo, path: str, roots: tuple[str, ...], mounted: tuple[str, ...]
) -> None:
    if entry.isdir():
        os.makedirs(path, exist_ok=True)
    elif entry.issym():
        os.symlink(entry.linkname, path)
    elif entry.islnk():
        if not f"{(target := _member_path(entry.linkname, roots))}/".startswith(mounted):
            os.link(target, path)
    elif entry.isreg() and (content := archive.extractfile(entry)) is not None:
        with open(path, "xb") as file:
            shutil.copyfileobj(content, file)
        _set_attributes(path, entry)


def _set_attributes(path: str, entry: tarfile.TarInfo) -> None:
    for name, value in entry.pax_headers.items():
        if name.startswith(f"{_XATTR}user."):
            with contextlib.suppress(OSError):  # the file system has none
                os.setxattr(path, name.removeprefix(_XATTR), os.fsencode(value))
    os.chmod(path, entry.mode & 0o777)
    os.utime(path, (entry.mtime, entry.mtime))


def _is_inside(path: str, roots: tuple[str, ...]) -> bool:
    return path.startswith(tuple(f"{root}/" for root in roots))


def _member_path(name: str, roots: tuple[str, ...]) -> str:
    """Return an entry's path. Anybody can upload an archive, and it must not reach the sandbox's writable grants."""
    path = f"/{name}"
    if not _is_inside(path, roots) or os.path.realpath(path) != path:
        raise ValueError(f"the snapshot's entry {name[:200]!r} is outside the working and home directories")
    return path
