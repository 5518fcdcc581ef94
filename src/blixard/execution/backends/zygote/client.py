"""The worker's client for the zygote: start it, send it requests and detect its exit."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import subprocess
from collections import deque
from collections.abc import Callable, Mapping

from blixard.errors import NotSupportedHere
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.backends.packets import close_all, send_packet
from blixard.execution.backends.shortage import ResourceShortage
from blixard.execution.backends.zygote.early import Process, StartedZygote, launch_zygote
from blixard.execution.backends.zygote.messages import (
    LOCK,
    LOCK_FOR_SANDBOXES,
    READY,
    RECEIVED,
    Launch,
    Outside,
    Role,
    SpawnRequest,
    encode,
)
from blixard.system.packet_socket import LOSES_SOCKETS_IN_TRANSIT

SLOW_START_SECONDS = 60.0
"""Delay before a warning. A zygote usually starts in a tenth of a second, but can take minutes on a busy host."""
START_SECONDS = 600.0
"""Further time before a zygote counts as hung. It is long, because a new zygote or worker would be just as slow."""
STOP_SECONDS = 10.0
TRIES = 3
"""Tries to start a zygote before the host counts as unsupported, because a single one may just have been killed."""
START_FAILED = "the fork server for jobs could not start"
logger = logging.getLogger(__name__)


class ZygoteClient:
    """A handle to one zygote process. ``on_end`` is called once if it exits without ``stop`` being called."""

    def __init__(
        self,
        started: StartedZygote | None,
        settings: BackendSettings,
        *,
        makes_sandboxes: bool = False,
        on_end: Callable[[ZygoteClient], None],
    ) -> None:
        """Use the ``started`` process. If it is None, ``start`` launches one."""
        self.is_for_commands = started is not None and started.is_for_commands
        self._started = started
        self._settings = settings
        self._makes_sandboxes = makes_sandboxes
        self._on_end = on_end
        self._process: Process | None = None
        self._control: socket.socket | None = None
        self._ready: asyncio.Future[None] | None = None
        self._in_transit: deque[int] = deque()
        """Duplicates of the control sockets that the zygote has not received yet."""

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process is not None else None

    async def start(self) -> None:
        """Start the process and wait until it is ready to fork. Raises ``NotSupportedHere`` on failure."""
        loop = asyncio.get_running_loop()
        started = self._started or launch_zygote(self._settings.preloaded, only_commands=self._settings.only_commands)
        self._process, control = started.process, started.control
        self._control = control
        control.setblocking(False)
        self._ready = loop.create_future()
        loop.add_reader(control, self._on_readable)
        lock = self._settings.lock_fd
        try:
            with contextlib.suppress(ConnectionError):  # the zygote has exited, which its socket will report
                message = LOCK_FOR_SANDBOXES if self._makes_sandboxes else LOCK
                send_packet(control, message, () if lock is None else (lock,))
            await _wait_until_ready(self._ready)
        except BaseException:
            await self.stop()
            raise

    def spawn(self, launch: Launch, descriptors: Mapping[Role, int]) -> None:
        """Request a runner.

        Raises ``BlockingIOError`` if too many requests are pending, and ``ConnectionError`` if the zygote has exited.
        """
        if self._control is None:
            raise ConnectionResetError("the zygote has exited")
        outside = None
        if launch.cgroups is not None:
            outside = Outside(
                launch.cgroups, launch.libraries, launch.shared_root, launch.network, launch.awaits_libraries
            )
        request = SpawnRequest(tuple(descriptors), outside, bool(launch.placeholders))
        kept = [os.dup(descriptors[Role.CONTROL])] if LOSES_SOCKETS_IN_TRANSIT else []
        try:
            send_packet(self._control, encode(request), tuple(descriptors.values()))
        except OSError:
            close_all(kept)
            raise
        self._in_transit += kept

    async def stop(self) -> None:
        """Stop the zygote and all processes forked from it, and wait for them to exit."""
        self._close()
        process, self._process = self._process, None
        if process is None:
            return
        try:
            await asyncio.to_thread(process.wait, STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            await asyncio.to_thread(process.wait)

    def _on_readable(self) -> None:
        assert self._control is not None
        with contextlib.suppress(BlockingIOError):
            try:
                message = self._control.recv(64)
            except ConnectionError:
                message = b""
            if message == READY:
                self._resolve(None)
            elif message == RECEIVED:
                os.close(self._in_transit.popleft())
            elif not message:
                self._on_lost()

    def _on_lost(self) -> None:
        was_ready = self._ready is not None and self._ready.done()
        self._close()
        self._resolve(NotSupportedHere(START_FAILED, hint="see the worker's standard error, or run `blixard doctor`"))
        if was_ready:
            self._on_end(self)

    def _resolve(self, error: Exception | None) -> None:
        if self._ready is None or self._ready.done():
            return
        if error is None:
            self._ready.set_result(None)
        else:
            self._ready.set_exception(error)

    def _close(self) -> None:
        while self._in_transit:
            os.close(self._in_transit.pop())
        if self._control is not None:
            asyncio.get_running_loop().remove_reader(self._control)
            self._control.close()
            self._control = None


async def _wait_until_ready(ready: asyncio.Future[None]) -> None:
    message = "the fork server for jobs is slow to start; the host may be overloaded"
    warning = asyncio.get_running_loop().call_later(SLOW_START_SECONDS, logger.warning, message)
    try:
        async with asyncio.timeout(SLOW_START_SECONDS + START_SECONDS):
            await ready
    except TimeoutError:
        raise NotSupportedHere(
            "the fork server for jobs did not start in time", hint="check the host's load and free memory"
        ) from None
    finally:
        warning.cancel()


async def start_zygote(make: Callable[[], ZygoteClient], shortage: ResourceShortage) -> ZygoteClient:
    """Return a zygote that is ready for requests. Raises ``NotSupportedHere`` or ``OSError`` if none can start."""
    tries_left = TRIES
    while True:
        zygote = make()
        try:
            await zygote.start()
        except NotSupportedHere:
            tries_left -= 1
            if not tries_left:
                raise
        except OSError as error:
            if not shortage.is_temporary(str(error)):
                raise
            await asyncio.sleep(shortage.backoff)
        else:
            return zygote
