"""Writes the files, directories, links and modes of a copy from an untrusted sandbox."""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from blixard.errors import InvalidRequest
from blixard.protocol.boxes import FileView
from blixard.sdk.copying.rules import OUTER_LINKS, SPECIAL_FILES, check_entry, confine_link, limit_mode
from blixard.system.platforms import IS_WINDOWS, check_download_name


class SavedTree:
    """A copy of the sandbox's directory ``source`` in ``root``. ``skipped`` has relative paths, by reason.

    Links are created last, and no write follows one.
    """

    def __init__(self, source: str, root: Path, mode: int | None) -> None:
        self.root = root
        self.written: list[Path] = []
        self.skipped: dict[str, list[str]] = defaultdict(list)
        self._source = source
        self._links: dict[str, str] = {}
        self._modes: dict[Path, int] = {}
        """The final modes of directories, which may be read-only."""
        self._make_directory(root, None if root.exists() else mode)

    def add_all(self, directory: str, entries: Iterable[FileView]) -> None:
        """Add the entries of a relative directory. The caller writes the files that come without their content."""
        for entry in entries:
            check_entry(entry)
            name = posixpath.join(directory, check_download_name(entry.name))
            if entry.kind == "directory":
                self._make_directory(clear_link(self.root, name), entry.mode)
            elif entry.kind == "file":
                self.written.append(path := clear_link(self.root, name))
                if entry.data is not None:
                    with open_copy(path, entry.mode) as file:
                        file.write(entry.data)
            elif entry.kind != "link":
                self.skipped[SPECIAL_FILES].append(name)
            elif entry.target is not None:
                self._links[name] = entry.target

    def _make_directory(self, path: Path, mode: int | None) -> None:
        existing = path.stat().st_mode if path.is_dir() else None
        path.mkdir(0o777 if mode is None else 0o700, parents=True, exist_ok=True)
        if mode is not None:
            _set_mode(path, limit_mode(mode, existing) | stat.S_IRWXU)
            self._modes[path] = limit_mode(mode, existing)

    def finish(self) -> None:
        for name, text in self._links.items():
            if (confined := confine_link(self._source, name, text, self._links)) is None:
                self.skipped[OUTER_LINKS].append(name)
            else:
                (self.root / name).unlink(missing_ok=True)
                (self.root / name).symlink_to(check_link_text(confined))
        for path, mode in reversed(self._modes.items()):
            _set_mode(path, mode)


def check_link_text(text: str) -> str:
    """Refuse a text that this platform would read as another path, such as a drive on Windows."""
    for part in set(text.split("/")) - {"", ".", ".."}:
        check_download_name(part)
    return text


def clear_link(root: Path, name: str) -> Path:
    """Return the local path for an entry, after removing a link that an earlier copy may have left there.

    Raises ``InvalidRequest`` for a link that leaves ``root``, which only the user can have created.
    """
    path = root / name
    if path.is_symlink():
        if not Path(os.path.realpath(path)).is_relative_to(root.resolve()):
            raise InvalidRequest(f"{path} is outside {root}", field="local", hint="copy to a new directory")
        path.unlink()
    return path


@contextlib.contextmanager
def open_copy(path: Path, mode: int | None) -> Iterator[BinaryIO]:
    """Open a file to overwrite it in place, and set its mode. A device or pipe keeps its own."""
    existing = path.stat().st_mode if path.exists() else None
    if mode is None or (existing is not None and not stat.S_ISREG(existing)):
        with path.open("wb") as file:
            yield file
        return
    if existing is not None and not (existing | mode) & stat.S_IWUSR:  # An earlier copy made it read-only.
        _set_mode(path, existing & 0o777 | stat.S_IWUSR)
    with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        yield file
    _set_mode(path, limit_mode(mode, existing))


def _set_mode(path: Path, mode: int) -> None:
    if IS_WINDOWS:
        return
    try:
        path.chmod(mode)
    except OSError:  # Some volumes have no modes, and only a file's owner can change them.
        if mode & ~path.stat().st_mode & stat.S_IXUSR:
            raise
