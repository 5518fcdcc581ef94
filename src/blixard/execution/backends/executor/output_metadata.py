"""Record and restore the directories, links, modes and times of a checkpoint. Only the job's own process runs this."""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Iterator, Sequence

import msgspec

from blixard.domain.artifact import check_artifact_name, has_surrogates
from blixard.domain.job_io.checkpoint import DirectoryEntry
from blixard.domain.rules.run_age import RunAge
from blixard.errors import InvalidRequest, UnsafeRun

MAX_ORDERING_SECONDS = 5.0
"""How long a restore may wait in total for the file system's clock, to keep the order of change times."""
_PERMISSIONS = 0o777
_LINKS = frozenset({"link", "absolute_link", "hard_link"})


class _NotKept(Exception):
    """The message says why an entry is left out."""


class _InvalidName(_NotKept):
    """The entry holds data that a checkpoint cannot store."""


def list_entries(
    directory: str, max_bytes: int, age: RunAge = RunAge.CURRENT
) -> tuple[tuple[DirectoryEntry, ...], list[str]]:
    """Return a directory's entries, up to ``max_bytes`` of JSON, and a description of each one that is left out.

    Raises ``UnsafeRun`` for an invalid name, unless the run began before 0.10.
    """
    root = os.path.realpath(directory)
    entries: list[DirectoryEntry] = []
    dropped: list[str] = []
    first_names: dict[tuple[int, int], str] = {}
    # Directories come last, so that a large number of them cannot displace the files' times.
    for name, status in sorted(_walk(root, ""), key=lambda found: stat.S_ISDIR(found[1].st_mode)):
        try:
            entry = _make_entry(root, name, status, first_names, age)
        except _NotKept as reason:
            if isinstance(reason, _InvalidName) and not age.is_old:
                message = f"the checkpoint cannot keep {name!r} ({reason})"
                raise UnsafeRun(message, hint="use printable names in out/") from None
            dropped.append(f"{name!r} ({reason})")
            continue
        max_bytes -= len(msgspec.json.encode(entry)) + 1
        if max_bytes >= 0:
            entries.append(entry)
        else:
            subject = "the time and mode of " if stat.S_ISREG(status.st_mode) else ""
            dropped.append(f"{subject}{name!r} (too many entries)")
    return tuple(entries), dropped


def iter_entries(directory: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and status of each readable entry below a directory, without first listing all of them."""
    pending = [directory]
    while pending:
        with contextlib.suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):
                    yield entry.path, entry.stat(follow_symlinks=False)
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)


def _walk(root: str, prefix: str) -> Iterator[tuple[str, os.stat_result]]:
    for child in sorted(os.listdir(os.path.join(root, prefix))):
        name = prefix + child
        with contextlib.suppress(FileNotFoundError):  # A library's thread has removed a temporary file.
            status = os.lstat(os.path.join(root, name))
            yield name, status
            if stat.S_ISDIR(status.st_mode):
                yield from _walk(root, f"{name}/")


def _make_entry(
    root: str, name: str, status: os.stat_result, first_names: dict[tuple[int, int], str], age: RunAge
) -> DirectoryEntry:
    try:
        check_artifact_name(name)
    except InvalidRequest:
        raise _InvalidName("an invalid name") from None
    attributes = status.st_mode & _PERMISSIONS, status.st_mtime_ns, status.st_ctime_ns
    if stat.S_ISDIR(status.st_mode):
        return DirectoryEntry(name, "directory", *attributes)
    if stat.S_ISLNK(status.st_mode):
        target, is_absolute = _read_link(root, name, age)
        return DirectoryEntry(name, "absolute_link" if is_absolute else "link", *attributes, target)
    if not stat.S_ISREG(status.st_mode):
        raise _NotKept("a special file")
    if status.st_nlink > 1 and (first := first_names.setdefault((status.st_dev, status.st_ino), name)) != name:
        return DirectoryEntry(name, "hard_link", *attributes, first)
    return DirectoryEntry(name, "file", *attributes)


def _read_link(root: str, name: str, age: RunAge) -> tuple[str, bool]:
    """Return a link's target in a form that does not depend on the root's path, and whether it was absolute."""
    path = os.path.join(root, name)
    text = os.readlink(path)
    parent, last = os.path.split(os.path.join(os.path.dirname(path), text))
    # The last name stays unresolved, so that a link to another link follows later changes of that one.
    target = os.path.relpath(os.path.join(os.path.realpath(parent), last), root)
    if has_surrogates(text + target):
        raise _InvalidName("a link to an invalid name")
    # The code of such a run may create the link again whenever it resumes.
    if age.is_old and (_leaves(target) or _leaves(os.path.relpath(os.path.realpath(path), root))):
        raise _NotKept("a link that leaves out/")
    if _leaves(target):
        return text, False
    if os.path.isabs(text):
        return target, True
    if _leaves(os.path.join(os.path.dirname(name), text)):  # It returns through the root's own name.
        return os.path.relpath(os.path.join(root, target), os.path.dirname(path)), False
    return text, False


def _leaves(relative_path: str) -> bool:
    return os.path.normpath(relative_path).partition("/")[0] == ".."


def apply_entries(root: str, entries: Sequence[DirectoryEntry]) -> None:
    """Complete a directory whose regular files have been written. Raises ``OSError`` or ``InvalidRequest``."""
    for entry in entries:
        check_artifact_name(entry.name)
        path = os.path.join(root, entry.name)
        os.makedirs(path if entry.kind == "directory" else os.path.dirname(path), exist_ok=True)
    for entry in entries:
        if entry.kind in _LINKS:
            _make_link(root, entry)
    _set_attributes(root, entries)


def _make_link(root: str, entry: DirectoryEntry) -> None:
    path = os.path.join(root, entry.name)
    target = entry.target if entry.kind == "link" else os.path.abspath(os.path.join(root, entry.target))
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)  # A hard link arrives as a copy, and an import may have created the name.
    if entry.kind == "hard_link":
        os.link(target, path, follow_symlinks=False)
    else:
        os.symlink(target, path)


def _set_attributes(root: str, entries: Sequence[DirectoryEntry]) -> None:
    """Set modes and times. A change time cannot be set, but ``max(files, key=getctime)`` needs only their order."""
    deadline = time.monotonic() + MAX_ORDERING_SECONDS
    previous_saved = previous_restored = 0
    for entry in sorted(entries, key=lambda entry: entry.changed_at):
        path = os.path.join(root, entry.name)
        if not os.path.lexists(path):  # The file appeared while the checkpoint was being saved.
            continue
        if entry.kind not in _LINKS:
            os.chmod(path, entry.mode & _PERMISSIONS)
        restored = _set_time(path, entry)
        while entry.changed_at > previous_saved and restored <= previous_restored and time.monotonic() < deadline:
            time.sleep(0.001)
            restored = _set_time(path, entry)
        previous_saved = entry.changed_at
        previous_restored = restored


def _set_time(path: str, entry: DirectoryEntry) -> int:
    """Set the modification time, and return the resulting change time."""
    os.utime(path, ns=(entry.modified_at, entry.modified_at), follow_symlinks=False)
    return os.lstat(path).st_ctime_ns
