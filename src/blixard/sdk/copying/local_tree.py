"""Lists the host's files, directories, links and modes for a copy into a sandbox."""

from __future__ import annotations

import itertools
import os
import posixpath
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TypeVar

from blixard.domain.artifact import has_surrogates
from blixard.domain.rules.limits import MAX_FILES_PER_REQUEST
from blixard.protocol.boxes import ArrangeFilesRequest
from blixard.sdk.copying.rules import OUTER_LINKS, SPECIAL_FILES, name_error
from blixard.system.platforms import IS_WINDOWS, to_posix

T = TypeVar("T")


class LocalTree:
    """The entries of one copy, by their paths in the sandbox. ``skipped`` has relative paths, by reason."""

    def __init__(self) -> None:
        self.files: dict[str, Path] = {}
        self.directories: dict[str, Path] = {}
        self.links: dict[str, tuple[Path, str]] = {}
        """Each link on the host, and its text in the sandbox."""
        self.modes: dict[str, int] = {}
        self.skipped: dict[str, list[str]] = defaultdict(list)

    def add_file(self, host: Path, path: str) -> None:
        self.files[path] = host
        if not IS_WINDOWS:
            self.modes[path] = host.stat().st_mode & 0o777 | stat.S_IRUSR

    def add_directory(
        self, source: Path, target: str, is_wanted: Callable[[str], bool], may_follow: Callable[[Path], bool]
    ) -> None:
        """Add the resolved path ``source`` and its contents. Raises ``OSError`` for an unreadable directory.

        ``is_wanted`` receives each relative path. A link to a file outside ``source`` becomes that file if
        ``may_follow`` accepts its destination.
        """
        self._add_subdirectory(source, target)
        pending = [source]
        while pending:
            for host in sorted(pending.pop().iterdir()):
                name = host.relative_to(source).as_posix()
                path = posixpath.join(target, name)
                if not is_wanted(name):
                    continue
                if has_surrogates(name):
                    raise name_error(name)
                mode = host.lstat().st_mode
                if stat.S_ISLNK(mode):
                    self._add_link(host, path, source, may_follow)
                elif stat.S_ISREG(mode):
                    self.add_file(host, path)
                elif stat.S_ISDIR(mode):
                    self._add_subdirectory(host, path)
                    pending.append(host)
                else:
                    self.skipped[SPECIAL_FILES].append(name)

    def _add_subdirectory(self, host: Path, path: str) -> None:
        self.directories[path] = host
        self.modes[path] = 0o755 if IS_WINDOWS else host.stat().st_mode & 0o1777 | stat.S_IRUSR | stat.S_IXUSR

    def _add_link(self, host: Path, path: str, root: Path, may_follow: Callable[[Path], bool]) -> None:
        destination = Path(os.path.realpath(host))
        if destination.is_relative_to(root):
            self.links[path] = host, _read_inner_link(host, destination, root)
        elif may_follow(destination) and destination.is_file():
            self.add_file(host, path)
        else:
            self.skipped[OUTER_LINKS].append(host.relative_to(root).as_posix())

    def list_preparations(self) -> Iterator[ArrangeFilesRequest]:
        """Yield the requests that precede the files. A link from an earlier copy would redirect a write."""
        if not self.directories:
            return
        top, *others = self.directories
        # The caller named the top directory, so the slash makes the sandbox follow a link there.
        modes = {f"{top.rstrip('/')}/": self.modes[top], **{path: self.modes[path] for path in others}}
        yield from (ArrangeFilesRequest(directories=part) for part in split_entries(modes))
        yield from (ArrangeFilesRequest(unlinked=tuple(part)) for part in split_entries(self.files))

    def list_mode_changes(self, paths: Iterable[str]) -> Iterator[ArrangeFilesRequest]:
        modes = {path: self.modes[path] for path in paths if path in self.modes}
        return (ArrangeFilesRequest(modes=part) for part in split_entries(modes))

    def list_completions(self) -> Iterator[ArrangeFilesRequest]:
        """Yield the requests that follow the files. An existing top directory keeps its mode."""
        links = {path: text for path, (_, text) in self.links.items()}
        yield from (ArrangeFilesRequest(links=part) for part in split_entries(links))
        yield from self.list_mode_changes(list(self.directories)[1:])


def split_entries(entries: Mapping[str, T]) -> Iterator[dict[str, T]]:
    remaining = iter(entries.items())
    while part := dict(itertools.islice(remaining, MAX_FILES_PER_REQUEST)):
        yield part


def _read_inner_link(link: Path, destination: Path, root: Path) -> str:
    """Return a text for the link that also works in a copy of ``root``."""
    text = os.readlink(link)  # noqa: PTH115 - Path would normalize the text, which Git sees as a change
    within = Path(os.path.normpath(link.parent.relative_to(root) / text))
    if within.is_absolute() or ".." in within.parts:
        text = os.path.relpath(destination, link.parent)
    if has_surrogates(text):
        raise name_error(text)
    return to_posix(text)
