"""QEMU's control channel (QMP): executes commands and waits for events."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket

from qemu.qmp import ConnectError, EventListener, ExecuteError, QMPClient, QMPError

from blixard.execution.vm.hypervisor.machine import CommandRefused, MonitorLost

_QUIET = logging.Logger("blixard.qmp", level=logging.CRITICAL + 1)  # noqa: LOG001 -- ignores the app's logging config
"""Silences qemu.qmp, which logs every lost connection, although that is how VMs normally stop."""


class Monitor:
    """A QMP connection. All methods except ``close`` raise ``MonitorLost`` if QEMU has exited."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._client = QMPClient()
        self._client.logger = _QUIET

    async def connect(self) -> None:
        """Wait until QEMU accepts commands."""
        try:
            await self._client.connect(self._channel)
        except ConnectError as error:
            raise MonitorLost(str(error)) from error

    async def execute(self, command: str, **arguments: object) -> object:
        """Execute one command. Raises ``CommandRefused`` if it fails."""
        try:
            return await self._client.execute(command, arguments or None)
        except ExecuteError as error:
            raise CommandRefused(f"{command}: {error}") from error
        except QMPError as error:
            raise MonitorLost(f"{command}: {error}") from error

    async def pass_fd(self, name: str, descriptor: int) -> None:
        """Pass a duplicate of a file descriptor to QEMU, where commands can refer to it as ``fd:<name>``."""
        try:
            # The client's own method relies on asyncio transport internals and does not support uvloop.
            socket.send_fds(self._channel, [b" "], [descriptor])
        except OSError as error:
            raise MonitorLost(str(error)) from error
        await self.execute("getfd", fdname=name)

    async def load(self, uri: str, *, run: bool) -> None:
        """Load saved state. Wait until the VM is running if ``run`` is true, else until the migration completes."""
        with self._client.listener(("RESUME", "MIGRATION")) as events:
            await self.execute("migrate-incoming", uri=uri)
            await (_wait_until_running(events) if run else self._wait_until_migrated(events))

    async def send(self, uri: str) -> None:
        """Save the VM's state, leaving the VM paused."""
        with self._client.listener(("MIGRATION",)) as events:
            await self.execute("migrate", uri=uri)
            await self._wait_until_migrated(events)

    async def _wait_until_migrated(self, events: EventListener) -> None:
        while True:
            data = (await events.get()).get("data")
            status = data.get("status") if isinstance(data, dict) else None
            if status == "failed":
                raise CommandRefused(f"to migrate: {await self.execute('query-migrate')}")
            if status == "completed":
                return

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        with contextlib.suppress(QMPError, OSError, EOFError, asyncio.IncompleteReadError):
            await self._client.disconnect()
        self._channel.close()


async def _wait_until_running(events: EventListener) -> None:
    while (await events.get())["event"] != "RESUME":
        pass
