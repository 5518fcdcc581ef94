"""Detect faults of a worker's own host: a scratch directory or cache that it cannot write to, or replaced code."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from blixard.execution.worker.local_files import LocalFiles
from blixard.system.upgrade_guard import OUTDATED, is_code_outdated

PROBE_BYTES = 256 * 1024
HEALTHY_INTERVAL = 10.0
UNHEALTHY_INTERVAL = 1.0
PROBE_TIMEOUT = 10.0
"""Seconds after which a write that has not returned counts as a fault."""
_UNRELATED_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN})
"""Shortages that running jobs cause, and that the backends wait out."""
_FULL_DISK_CAUSES = frozenset(map(os.strerror, (errno.ENOSPC, errno.EDQUOT)))
logger = logging.getLogger(__name__)


class HostProbe:
    """Writes a file in the worker's directory and its cache, periodically and on request, one write at a time."""

    def __init__(self, directory: Path, on_change: Callable[[], None], cache: LocalFiles | None = None) -> None:
        self.cause = ""
        """Why the last write failed, in the operating system's words, or ``OUTDATED``. Empty while healthy."""
        self._on_change = on_change
        self._directory = directory
        self._cache = cache
        self._probed = directory
        """The directory of the latest write."""
        self._faulty = directory
        """The directory that ``cause`` refers to, or last referred to."""
        self._task: asyncio.Task[None] | None = None
        self._is_hanging = False
        self._is_requested = asyncio.Event()
        self._next_verdict = asyncio.Event()
        """Set when a write that has not started yet has ended or timed out."""

    @property
    def problem(self) -> str:
        """The fault as reported to the server, or an empty string. It omits the path, which all tenants would see."""
        if self.cause == OUTDATED:
            return OUTDATED
        name = "scratch directory" if self._faulty == self._directory else "cache"
        return self.cause and f"it cannot write to its {name}: {self.cause}"

    async def check(self) -> None:
        """Update ``cause`` with a new write. Concurrent calls share one. Does nothing unless the probe was started."""
        if self._task is not None and not self._is_hanging:
            self._is_requested.set()
            await self._next_verdict.wait()

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="probe the host")

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None

    async def _run(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UNHEALTHY_INTERVAL if self.cause else HEALTHY_INTERVAL):
                    await self._is_requested.wait()
            await self._probe()

    async def _probe(self) -> None:
        self._is_requested.clear()
        verdict = self._next_verdict
        self._next_verdict = asyncio.Event()
        try:
            writing = self._start_write()
            await asyncio.wait([writing], timeout=PROBE_TIMEOUT)
            if not writing.done():
                self._is_hanging = True
                self._set_cause(f"no response for {PROBE_TIMEOUT:g} s")
                verdict.set()
                self._next_verdict.set()  # No other write starts until this one returns.
                self._next_verdict = asyncio.Event()
            cause = await writing
            if cause is not None:
                self._set_cause(cause)
            if cause in _FULL_DISK_CAUSES and self._cache is not None:
                await self._cache.evict_unused()
        finally:
            self._is_hanging = False
            verdict.set()

    def _start_write(self) -> asyncio.Future[str | None]:
        """Write in a daemon thread, because a pool's thread that hangs would keep the process from exiting."""
        loop = asyncio.get_running_loop()
        writing: asyncio.Future[str | None] = loop.create_future()

        def resolve(cause: str | None) -> None:
            if not writing.done():
                writing.set_result(cause)

        def write() -> None:
            cause = OUTDATED if is_code_outdated() else self._write_files()
            with contextlib.suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(resolve, cause)

        try:
            threading.Thread(target=write, name="probe the host", daemon=True).start()
        except RuntimeError:  # The host has no thread to spare, which says nothing about its disk.
            resolve(None)
        return writing

    def _write_files(self) -> str | None:
        self._probed = self._directory
        cause = write_probe_file(self._probed)
        if cause != "" or self._cache is None or self._cache.downloads.is_relative_to(self._directory):
            return cause
        self._probed = self._cache.downloads
        # The next download creates the directories that are missing.
        while (cause := write_probe_file(self._probed)) == os.strerror(errno.ENOENT) and self._probed.name:
            self._probed = self._probed.parent
        return cause

    def _set_cause(self, cause: str) -> None:
        if cause:
            self._faulty = self._probed
        if cause == self.cause:
            return
        was_outdated = self.cause == OUTDATED
        self.cause = cause
        if cause == OUTDATED:
            logger.error("this worker claims no jobs until it is restarted: %s", cause)
        elif cause:
            logger.error("this worker claims no jobs until it can write to %s again: %s", self._faulty, cause)
        elif was_outdated:
            logger.warning("this worker's own version is installed again, and it resumes claiming jobs")
        else:
            logger.warning("this worker can write to %s again, and resumes claiming jobs", self._faulty)
        self._on_change()


def write_probe_file(directory: Path) -> str | None:
    """Write a temporary file. Return why that failed, an empty string if it worked, or None if it proves nothing."""
    try:
        # There is no fsync, because a busy disk can take longer than the timeout for one.
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(PROBE_BYTES))
    except OSError as error:
        return None if error.errno in _UNRELATED_ERRORS else error.strerror or type(error).__name__
    return ""
