"""Records the files and random values that the import of an app uses."""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import random
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import Any  # Audit events have arbitrary arguments.

import blixard

_LIBRARIES = (os.path.dirname(os.__file__) + os.sep, os.path.dirname(blixard.__file__) + os.sep)
_PACKAGE_DIRECTORIES = ("site-packages", "dist-packages")
_NOT_FILES = re.compile(r"/proc/|/sys/|/dev/(?!shm/)|<")
_DRAW = "generated a random ID or key"
_UNIQUE_SOURCES = (
    (os, "urandom", _DRAW),
    (random.SystemRandom, "randbytes", _DRAW),
    (random.SystemRandom, "getrandbits", _DRAW),
    (os, "getpid", "read its process ID"),
)
_RANDOM_MODULES = frozenset({"random", "secrets", "uuid"})
_LISTING_MODULES = frozenset({"os", "glob", "pathlib", "pkgutil"})


class ImportRecord:
    def __init__(self) -> None:
        self._is_recording = False
        self._read: dict[str, tuple[int, ...] | None] = {}
        self._written: dict[str, int | None] = {}
        self._listed: dict[str, set[str]] = {}
        self._temporary: list[str] = []
        self._first_draw = ""

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if self._is_recording:  # An audit hook cannot be removed.
                self._record_event(event, arguments)

        # Installing a package changes its directory, so the files of libraries need no check of their own.
        self._read = {path: _read_version(path) for path in sys.path if path.endswith(_PACKAGE_DIRECTORIES)}
        sys.addaudithook(audit)
        with contextlib.ExitStack() as undo:
            for owner, name, action in _UNIQUE_SOURCES:
                original = getattr(owner, name)
                setattr(owner, name, self._watch_draws(original, action))
                undo.callback(setattr, owner, name, original)
            self._is_recording = True
            try:
                yield
            finally:
                self._is_recording = False
        self._listed = {path: _list_names(path) for path in self._listed}
        self._written = {path: _read_inode(path) for path in self._written}
        self._read |= {path: _read_version(path) for path in self._read.keys() & self._written.keys()}

    def find_hazard(self) -> str | None:
        """Describe something that the import made for a single process. Return None if there is nothing."""
        named_by_pid = [
            path for path in self._written if str(os.getpid()) in re.findall(r"\d+", os.path.basename(path))
        ]
        for path in filter(os.path.exists, [*self._temporary, *named_by_pid]):
            return f"created a temporary file or directory ({path})"
        return self._first_draw or None

    def find_changed_file(self) -> str | None:
        """Return a file that the import read and that has changed, or that it wrote and that was rotated or deleted."""
        changed = (path for path, version in self._read.items() if _read_version(path) != version)
        replaced = (path for path, inode in self._written.items() if inode and _read_inode(path) != inode)
        directories = (path for path, names in self._listed.items() if _list_names(path) != names)
        return next(changed, None) or next(replaced, None) or next(directories, None)

    def _record_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "exec":
            self._record_file(getattr(arguments[0], "co_filename", None), is_written=False)
        elif event == "open":
            file, _, flags = arguments
            if flags & (os.O_WRONLY | os.O_RDWR):
                self._record_file(file, is_written=True)
            if not flags & (os.O_WRONLY | os.O_APPEND | os.O_TRUNC):
                self._record_file(file, is_written=False)
        elif event == "os.mkdir":
            self._record_file(arguments[0], is_written=True)
        elif event in {"os.listdir", "os.scandir"}:
            self._record_listing(arguments[0] or os.curdir)
        elif event in {"tempfile.mkdtemp", "tempfile.mkstemp"}:
            self._temporary.append(os.fsdecode(arguments[0]))

    def _record_file(self, file: object, *, is_written: bool) -> None:
        if not isinstance(file, str | bytes | os.PathLike) or not _is_project_file(os.fsdecode(file)):
            return
        path = os.path.abspath(os.fsdecode(file))
        if is_written:
            self._written[path] = None
        elif path not in self._read and not os.path.isdir(path):
            self._read[path] = _read_version(path)

    def _record_listing(self, directory: object) -> None:
        """Record a search for plugins or settings. Libraries list directories that change for unrelated reasons."""
        if isinstance(directory, str | bytes | os.PathLike) and _find_project_caller(_LISTING_MODULES):
            path = os.path.abspath(os.fsdecode(directory))
            if _is_project_file(path + os.sep):
                self._listed[path] = set()

    def _watch_draws(self, source: Callable[..., object], action: str) -> Callable[..., object]:
        @functools.wraps(source)
        def draw(*args: object, **kwargs: object) -> object:
            # A library must expect to be forked.
            if self._is_recording and not self._first_draw and (line := _find_project_caller(_RANDOM_MODULES)):
                self._first_draw = f"{action} ({line})"
            return source(*args, **kwargs)

        # Unlike a function, a built-in does not become a method if a class stores it.
        return staticmethod(draw) if inspect.isbuiltin(source) else draw


def _find_project_caller(packages: frozenset[str]) -> str:
    """Return the line that called into these packages, unless it is in a library."""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if module != __name__ and module.partition(".")[0] not in packages:
            file = frame.f_code.co_filename
            return f"{file}:{line}" if _is_project_file(file) else ""
    return ""


def _is_project_file(path: str) -> bool:
    is_library = path.startswith(_LIBRARIES) or any(name in path for name in _PACKAGE_DIRECTORIES)
    return not (is_library or _NOT_FILES.match(path) or "__pycache__" in path)


def _list_names(directory: str) -> set[str]:
    try:
        return set(os.listdir(directory)) - {"__pycache__"}
    except OSError:
        return set()


def _read_version(path: str) -> tuple[int, ...] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def _read_inode(path: str) -> int | None:
    version = _read_version(path)
    return None if version is None else version[0]
