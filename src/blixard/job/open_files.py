"""Flushes open files before a checkpoint, and before a workflow exits without unwinding."""

from __future__ import annotations

import contextlib
import gc
import io
import os
import stat
from collections.abc import Container, Iterator
from itertools import chain, compress, starmap
from typing import Any  # The collector returns objects of every class.

_BUFFERED_FILES = frozenset(map(id, (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)))
"""The classes that ``open`` returns, by identity, because hashing an arbitrary class may fail."""
_unbuffered: set[tuple[int, int]] = set()


def ignore_open_files() -> None:
    """Declare that the files that are open now never need flushing, in this process or its forks."""
    _unbuffered.update(_list_files() or ())


class OpenFiles:
    """The regular files of an attempt. Flushing a pipe or socket could block.

    Under ``inline``, the attempt does not own the process, and the files that are already open belong to the test.
    """

    def __init__(self, *, owns_process: bool) -> None:
        self._owns_process = owns_process
        self._ignored = _unbuffered if owns_process else _list_files() or set()

    def flush(self) -> None:
        files = _list_files()
        if files is not None and files <= self._ignored:  # Searching all objects is slow, and rarely needed.
            return
        if self._owns_process:
            gc.unfreeze()  # A warm process has frozen the files that its modules opened.
        for file, _ in _iter_writers():
            with contextlib.suppress(Exception):  # It may wrap a stream of any class.
                file.flush()


def flush_files(inodes: Container[tuple[int, int]]) -> None:
    """Flush the open files that have one of these pairs of device and inode. Raises ``OSError``."""
    for file, status in _iter_writers():
        if (status.st_dev, status.st_ino) in inodes:
            # Another thread may have closed the file, or a signal handler may have interrupted a write to it.
            with contextlib.suppress(ValueError, RuntimeError):
                file.flush()


def _iter_writers() -> Iterator[tuple[io.IOBase, os.stat_result]]:
    """Yield the buffered objects that write to regular files, by searching all objects that are not frozen."""
    for file in _find_buffered_files():
        with contextlib.suppress(Exception):  # It may be closed, or wrap a stream of any class.
            status = os.fstat(file.fileno())
            if file.writable() and stat.S_ISREG(status.st_mode):
                yield file, status


def _find_buffered_files() -> list[Any]:
    """List, filter and release all objects in one native call, during which no other thread runs.

    A thread raises ``SystemError`` if it continues to build a tuple to which the list of all objects refers.
    """
    objects: list[object] = []
    fill = map(objects.extend, starmap(gc.get_objects, [()]))
    select = compress(objects, map(_BUFFERED_FILES.__contains__, map(id, map(type, objects))))
    release = starmap(objects.clear, [()])
    return list(filter(None, chain(fill, select, release)))


def _list_files() -> set[tuple[int, int]] | None:
    """Return the descriptor and inode of each open regular file that has a name, or None if they are unknown."""
    try:
        descriptors = [int(name) for name in os.listdir("/dev/fd")]  # noqa: PTH208 -- only the names are needed
    except OSError:
        return None
    files = set()
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode) and status.st_nlink:
                files.add((descriptor, status.st_ino))
    return files
