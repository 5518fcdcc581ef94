"""``blixard serve``: runs the server and handles signals."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import logging
import os
import signal
import struct
import sys
from collections.abc import Callable, Iterator

lazy import uvloop

from blixard.config.settings import Settings
from blixard.server.api.metrics import disable_multiprocess_mode
from blixard.server.api.server import BoundAddresses, Server
from blixard.system.garbage import limit_malloc_arenas, limit_malloc_thresholds, schedule_collections
from blixard.system.upgrade_guard import load_modules
lazy from blixard.execution.worker.open_files import raise_open_file_limit

logger = logging.getLogger(__name__)
EXIT_STOPPED = 0
EXIT_ABORTED = 130
"""Exit code after a second signal; shells use the same code for Ctrl-C."""
PRELOADED_MODULES = (
    "blixard.sandboxes.fleet.host_link",
    "blixard.sandboxes.fleet.node_links",
    "blixard.sandboxes.fleet.service",
    "blixard.sandboxes.request",
    "blixard.core.services",
    "blixard.core.storage.recovery.backup_records",
    "blixard.core.storage.repositories",
    "blixard.execution.vm.control",
    "blixard.execution.vm.owner",
)
"""Modules and whole packages that routes import lazily on first use."""
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def run_server(settings: Settings, on_ready: Callable[[BoundAddresses], None], *, server: Server | None = None) -> int:
    """Run ``serve`` on uvloop, which handles a third more requests than the default event loop."""
    raise_open_file_limit()
    request_short_time_slices()
    limit_malloc_arenas()
    limit_malloc_thresholds()
    load_modules(PRELOADED_MODULES)  # Imports beside requests would delay them, even in a thread.
    return uvloop.run(serve(settings, on_ready, server=server))


async def serve(settings: Settings, on_ready: Callable[[BoundAddresses], None], *, server: Server | None = None) -> int:
    """Run the server until SIGTERM, SIGINT or a terminal hangup. Return 0, or 130 after a second signal.

    ``on_ready`` is called with the bound addresses. Errors from ``Server.start`` propagate. Must run in the main
    thread.
    """
    disable_multiprocess_mode()
    server = server or Server(settings)
    signals = _Signals(server)
    with signals.installed():
        await _run(server, on_ready, signals.first)
    return EXIT_ABORTED if signals.count > 1 else EXIT_STOPPED


async def _run(server: Server, on_ready: Callable[[BoundAddresses], None], stop: asyncio.Event) -> None:
    stopped = asyncio.create_task(stop.wait(), name="stop")
    starting = asyncio.create_task(server.start(), name="starting")
    tasks: list[asyncio.Task[object]] = [stopped, starting]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            gc.freeze()  # Startup objects are never freed, and scanning them would cause occasional 15 ms GC pauses.
            schedule_collections()
            on_ready(starting.result())
            broken = asyncio.create_task(server.wait_for_failure(), name="broken")
            tasks.append(broken)
            await asyncio.wait({stopped, broken}, return_when=asyncio.FIRST_COMPLETED)
            if broken.done():
                await server.stop()
                broken.result()
        await server.stop()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class _Signals:
    """The first signal stops the server gracefully. The second kills the worker; the store stays consistent."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.first = asyncio.Event()
        self.count = 0

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        on_hangup = self._on_signal if _has_terminal() else self._server.reload
        for number in SIGNALS:
            loop.add_signal_handler(number, on_hangup if number == signal.SIGHUP else self._on_signal)
        try:
            yield
        finally:
            for number in SIGNALS:
                loop.remove_signal_handler(number)

    def _on_signal(self) -> None:
        self.count += 1
        self.first.set()
        if self.count > 1:
            self._server.abort()
        else:
            logger.info("stopping: running jobs will finish or be requeued; send a second signal to stop immediately")


def _has_terminal() -> bool:
    """Return whether SIGHUP means a terminal hangup. For a daemon or under ``nohup``, it requests a reload."""
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC))
    except OSError:
        return False
    return True


SLICE_NANOSECONDS = 250_000
"""Long enough for most requests. Linux schedules threads with short slices sooner, without giving them more CPU."""
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")
"""The first version of ``struct sched_attr``: size, policy, flags, nice, and the slice in the sixth field."""
_RESET_ON_FORK = 1


def request_short_time_slices() -> None:
    """Request short time slices for this thread, but not its children. Effective only on Linux 6.12 and later."""
    number, nice = _SCHED_SETATTR.get(os.uname().machine), os.getpriority(os.PRIO_PROCESS, 0)
    if sys.platform != "linux" or number is None or os.sched_getscheduler(0) != os.SCHED_OTHER:
        return
    if nice < 0:  # reset-on-fork would clear the negative nice value in children
        return
    attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_OTHER, _RESET_ON_FORK, nice, 0, SLICE_NANOSECONDS, 0, 0)
    ctypes.CDLL(None).syscall(ctypes.c_long(number), 0, attributes, 0)  # best effort
