"""Finds the files of an input directory, and decides which of them are sent."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import NamedTuple

from blixard.domain.artifact import has_surrogates
from blixard.domain.rules.limits import MAX_BLOB_BYTES, MAX_DIRECTORY_DEPTH, MAX_DIRECTORY_FILES
from blixard.domain.text.quantities import format_sizes
from blixard.errors import InvalidRequest, LimitExceeded

MAX_NAMED_SKIPS = 10
SHARED_BLOBS_MARKER = ".huggingface-shared-blobs"
"""Marks the directory in which all repositories of a Hugging Face cache keep their large files."""
_SHARED_BLOB_NAME = re.compile(r"[0-9a-f]{64}")


class LocalFile(NamedTuple):
    """``path`` is relative to the directory, and ``source`` is the file itself or the target of its link."""

    path: str
    source: str
    size: int
    modified: int
    changed: int
    is_executable: bool


class DirectoryScan:
    """The contents of a local directory. Performs blocking I/O. Raises ``InvalidRequest`` or ``LimitExceeded``.

    Hidden entries are skipped, because they often hold credentials. So are links that could lead to any: a link is
    followed only to a visible file in the directory, or to a blob of the Hugging Face snapshot that it is in.
    """

    def __init__(self, root: Path, field: str) -> None:
        self.root = root
        self.field = field
        self.files: list[LocalFile] = []
        self.directories: list[str] = []
        self._skipped: list[tuple[str, str]] = []
        real = root.resolve()
        snapshots = [parent for parent in real.parents if parent.name == "snapshots"]
        caches = [each.parent for each in snapshots if each.parent.name.startswith(("models-", "datasets-", "spaces-"))]
        self._repositories = caches
        self._link_roots = [real, *(cache / "blobs" for cache in caches)]
        try:
            self._scan(str(real), "")
        except OSError as error:
            raise self.unreadable_error(error) from None

    @property
    def stamp(self) -> tuple[str, int, int]:
        """A value that changes with the directory's contents. It is valid only within this process."""
        return f"{self.root}/", hash(tuple(self.files)), hash(tuple(self.directories))

    def describe_skipped(self) -> str | None:
        """Return a notice that names the entries that are not sent, or None if there are none."""
        if not self._skipped:
            return None
        # Hidden files are the least surprising, so they are the first to go unnamed.
        ordered = sorted(self._skipped, key=lambda entry: entry[1] == "hidden")
        names = ", ".join(f"{path!r} ({reason})" for path, reason in ordered[:MAX_NAMED_SKIPS])
        rest = len(ordered) - MAX_NAMED_SKIPS
        return f"{self.field} {self.root}: skipped {names}" + (f" and {rest} more" if rest > 0 else "")

    def unreadable_error(self, error: OSError) -> InvalidRequest:
        return InvalidRequest(f"{self.field}: cannot read {error.filename}: {error.strerror}", field=self.field)

    def _scan(self, directory: str, prefix: str) -> None:
        with os.scandir(directory) as found:
            entries = sorted(found, key=lambda entry: entry.name)
        if entries and prefix.count("/") >= MAX_DIRECTORY_DEPTH:
            raise self._limit_error(f"{MAX_DIRECTORY_DEPTH} levels (MAX_DIRECTORY_DEPTH)")
        for entry in entries:
            path = prefix + entry.name
            if entry.name.startswith("."):
                self._skipped.append((path, "hidden"))
            elif has_surrogates(entry.name):
                self._skipped.append((path, "its name is not UTF-8"))
            elif entry.is_symlink():
                self._add_link(path, entry.path)
            elif entry.is_dir():
                self.directories.append(path)
                self._scan(entry.path, f"{path}/")
            else:
                self._add_file(path, entry.path)
            if max(len(self.files), len(self.directories)) > MAX_DIRECTORY_FILES:
                raise self._limit_error(f"{MAX_DIRECTORY_FILES} files or directories (MAX_DIRECTORY_FILES)")

    def _add_link(self, path: str, link: str) -> None:
        target = Path(os.path.realpath(link))
        root = next((root for root in self._link_roots if target.is_relative_to(root)), None)
        if any(_is_shared_blob(Path(link), target, repository) for repository in self._repositories):
            root = target.parent
        if root is None:
            self._skipped.append((path, "a link that leaves the directory"))
        elif any(name.startswith(".") for name in target.relative_to(root).parts):
            self._skipped.append((path, "a link to a hidden file"))
        elif not target.is_file():
            self._skipped.append((path, "a link to a directory" if target.is_dir() else "a broken link"))
        else:
            self._add_file(path, str(target))

    def _add_file(self, path: str, source: str) -> None:
        status = os.lstat(source)
        if not stat.S_ISREG(status.st_mode):
            self._skipped.append((path, "not a regular file"))
            return
        if status.st_size > MAX_BLOB_BYTES:
            has, allowed = format_sizes(status.st_size, MAX_BLOB_BYTES)
            raise LimitExceeded(
                f"{self.field}: {self.root / path} is {has}; the limit is {allowed} (MAX_BLOB_BYTES)",
                field=self.field,
                hint="split the file, or put it on the workers and grant it with --allow-read (in Python: allow_read)",
            )
        is_executable = bool(status.st_mode & stat.S_IXUSR)
        self.files.append(
            LocalFile(path, source, status.st_size, status.st_mtime_ns, status.st_ctime_ns, is_executable)
        )

    def _limit_error(self, limit: str) -> LimitExceeded:
        return LimitExceeded(
            f"{self.field}: {self.root} has more than {limit}",
            field=self.field,
            hint="pass its subdirectories separately, or combine the files into an archive",
        )


def _is_shared_blob(link: Path, target: Path, repository: Path) -> bool:
    """Return whether a link leads through a repository's own ``blobs`` to a blob that its Hugging Face cache shares.

    ``target`` has no links in its path, so neither the marker nor a linked directory can admit any other file.
    """
    store = repository.parent / "blobs"
    if not _SHARED_BLOB_NAME.fullmatch(target.name) or target.parent != store / target.name[:2]:
        return False
    first_hop = link.parent / link.readlink()
    return first_hop.parent.resolve() == repository / "blobs" and (store / SHARED_BLOBS_MARKER).is_file()
