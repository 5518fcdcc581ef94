"""Unpack the layers of a base image into a root file system.

Layers are untrusted. Paths are resolved as if the target were the root directory, and existing files are replaced
rather than written to, so that nothing lands outside it. As a second barrier, this code runs only in a sandbox.
"""

from __future__ import annotations

import gzip
import os
import posixpath
import shutil
import stat
import tarfile
import zlib
from collections.abc import Iterator
from compression import zstd
from typing import IO, cast

from blixard.domain.rules.limits import KIB, MIB
from blixard.errors import ImageBuildFailed, is_disk_full
from blixard.execution.backends.files.workspace import remove_tree

MAX_FILES = 1_000_000
MAX_DEPTH = 128
MAX_LINKS = 40
"""The kernel's limit on symlinks followed in one path."""
WHITEOUT = ".wh."
OPAQUE = ".wh..wh..opq"
ARCHIVE_ERRORS = (OSError, EOFError, ValueError, OverflowError, tarfile.TarError, zlib.error, zstd.ZstdError)


class RootTree:
    """A directory that is treated as a root file system. No other process may modify it meanwhile."""

    def __init__(self, directory: str, max_bytes: int = 0) -> None:
        self._root = directory
        self._max_bytes = max_bytes
        self._bytes = self._files = 0
        self._added: set[str] = set()
        """Paths that the current layer has written, which its own whiteouts do not affect."""
        self._parent: tuple[str, str] | None = None
        """The last entry's directory and its real path, which holds until something is deleted."""

    def apply(self, layer: IO[bytes]) -> None:
        """Apply a tar archive, plain or compressed with gzip or zstd. Owners, devices and set-ID bits are dropped."""
        self._added.clear()
        self._parent = None
        place = "the start"
        try:
            with tarfile.open(fileobj=decompress(layer), mode="r|", bufsize=64 * KIB) as archive:
                for member in _read_members(archive):
                    place = repr(member.name[:200])
                    self._apply_member(archive, member)
        except ARCHIVE_ERRORS as error:
            if is_disk_full(error):
                raise
            reason = getattr(error, "strerror", None) or error
            raise ImageBuildFailed(f"a layer cannot be unpacked at {place}: {reason}") from None

    def resolve(self, path: str, *, create: bool = False) -> str:
        """Return the real path that a process with this root would reach. With ``create``, make it a directory."""
        done: list[str] = []
        rest, links = path.split("/")[::-1], 0
        while rest:
            name = rest.pop()
            if name == "..":
                del done[-1:]
            elif name not in {"", "."}:
                place = "/".join((self._root, *done, name))
                if os.path.islink(place):
                    links += 1
                    target = os.readlink(place)
                    done = [] if target.startswith("/") else done
                    rest += target.split("/")[::-1]
                else:
                    done.append(name)
                    if create and not os.path.isdir(place):
                        self._add_size(0)
                        os.mkdir(place, 0o755)
            if links > MAX_LINKS or len(done) > MAX_DEPTH:
                raise ImageBuildFailed(f"{path[:200]!r} has too many levels of directories or symbolic links")
        return "/".join((self._root, *done))

    def clear(self, path: str) -> str:
        """Delete whatever is at ``path``, create its parent directories, and return its real path."""
        directory, name = _split(path)
        place = f"{self.resolve(directory, create=True)}/{name}"
        _delete(place)
        return place

    def _apply_member(self, archive: tarfile.TarFile, member: tarfile.TarInfo) -> None:
        self._add_size(member.size)
        directory, name = _split(member.name)
        if name.startswith(WHITEOUT):
            self._apply_whiteout(self.resolve(directory), name)
            self._parent = None
        elif name:
            if self._parent is None or self._parent[0] != directory:
                self._parent = directory, self.resolve(directory, create=True)
            place = f"{self._parent[1]}/{name}"
            self._write(archive, member, place)
            self._added.add(place)

    def _add_size(self, size: int) -> None:
        self._files += 1
        self._bytes += max(size, 0)
        if self._files > MAX_FILES:
            raise ImageBuildFailed(f"the image has more than {MAX_FILES:,} files")
        if self._bytes > self._max_bytes:
            raise ImageBuildFailed(
                f"the image is larger than {self._max_bytes // MIB} MiB (images.max_size), "
                "counting files that later layers replace or delete"
            )

    def _apply_whiteout(self, directory: str, whiteout: str) -> None:
        name = whiteout.removeprefix(WHITEOUT)
        if name in {"", ".", ".."}:
            raise ImageBuildFailed(f"a layer contains an invalid whiteout entry {whiteout!r}")
        if os.path.isdir(directory):
            for hidden in os.listdir(directory) if whiteout == OPAQUE else [name]:
                self._delete_lower_entry(f"{directory}/{hidden}")

    def _delete_lower_entry(self, place: str) -> None:
        """Delete what earlier layers have put at ``place``."""
        if is_directory(place):
            for name in os.listdir(place):
                self._delete_lower_entry(f"{place}/{name}")
            if os.listdir(place):
                return
        if place not in self._added:
            _delete(place)

    def _write(self, archive: tarfile.TarFile, member: tarfile.TarInfo, place: str) -> None:
        if not (member.isdir() and is_directory(place)) and _delete(place):
            self._parent = None
        if member.isdir():
            os.makedirs(place, exist_ok=True)
            os.chmod(place, member.mode & 0o755 | stat.S_IRWXU)
        elif member.issym():
            os.symlink(member.linkname, place)
        elif member.islnk():
            directory, name = _split(member.linkname)
            os.link(f"{self.resolve(directory)}/{name}", place, follow_symlinks=False)
        elif member.isreg():
            with open(os.open(place, os.O_WRONLY | os.O_CREAT | os.O_EXCL, member.mode & 0o755 | 0o600), "wb") as file:
                shutil.copyfileobj(cast("IO[bytes]", archive.extractfile(member)), file)
            os.utime(place, (member.mtime, member.mtime))  # Python validates bytecode against the source's mtime.


def is_directory(place: str) -> bool:
    """Return whether ``place`` is a directory, and not a symlink to one."""
    return not os.path.islink(place) and os.path.isdir(place)


def _split(name: str) -> tuple[str, str]:
    """Return a name's directory and last component, which is empty for the root. ``..`` stops at the root."""
    return posixpath.split(posixpath.normpath(f"/{name.lstrip('/')}"))


def _delete(place: str) -> bool:
    """Delete whatever is at ``place``, and return whether anything was."""
    try:
        os.unlink(place)
    except IsADirectoryError:
        remove_tree(place)
    except FileNotFoundError:
        return False
    return True


def decompress(layer: IO[bytes]) -> IO[bytes]:
    """Detect the compression from the content, because archives have no media types."""
    magic = layer.read(4)
    layer.seek(0)
    if magic.startswith(b"\x1f\x8b"):
        return cast("IO[bytes]", gzip.open(layer))
    return cast("IO[bytes]", zstd.open(layer)) if magic == b"\x28\xb5\x2f\xfd" else layer


def _read_members(archive: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    try:
        while (member := archive.next()) is not None:
            archive.members.clear()  # type: ignore[attr-defined]  # tarfile caches every header
            yield member
    except tarfile.ReadError as error:
        # `umoci insert` does not pad its last file. Real truncation is detected when the file is copied.
        if "unexpected end of data" not in str(error):
            raise
