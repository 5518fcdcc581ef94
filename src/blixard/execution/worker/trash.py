"""Delete the entries of a worker's cache without blocking its event loop."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from pathlib import Path

from blixard.execution.backends.files.workspace import remove_tree


class Trash:
    """Deletes files and directories in one thread. Freeing many GiB can take longer than the worker's lease."""

    def __init__(self) -> None:
        self._paths: list[Path] = []
        self._last: asyncio.Task[None] | None = None

    def add(self, path: Path) -> None:
        """Free a path's name now, and its disk space soon."""
        hidden = path.with_name(f".{secrets.token_hex(8)}")
        try:
            path.rename(hidden)
        except OSError:
            return
        if not self._paths:
            self._last = asyncio.create_task(self._empty(self._last), name="delete cached files")
        self._paths.append(hidden)

    async def wait(self) -> None:
        """Wait until everything that has been added so far is deleted."""
        if self._last is not None:
            await asyncio.shield(self._last)

    async def _empty(self, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await previous
        paths = self._paths
        self._paths = []
        await asyncio.to_thread(delete_paths, *paths)


def delete_paths(*paths: Path) -> None:
    """Delete files and directory trees, as far as possible. Performs blocking I/O."""
    for path in paths:
        with contextlib.suppress(OSError):  # A job with minimal isolation may have changed permissions.
            if path.is_dir():
                remove_tree(str(path))
            else:
                path.unlink()
