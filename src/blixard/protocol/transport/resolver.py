"""Name lookups for aiohttp that do not delay the exit of the process."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING

from blixard.protocol.transport.opening import DaemonExecutor

if TYPE_CHECKING:
    from aiohttp.abc import AbstractResolver, ResolveResult
else:
    AbstractResolver = object  # aiohttp is slow to import.


class DaemonResolver(AbstractResolver):
    """Uses a thread for each lookup. A connector runs at most one at a time for each host and port."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return await asyncio.get_running_loop().run_in_executor(DaemonExecutor(), _look_up, host, port, family)

    async def close(self) -> None:
        """Do nothing, because a lookup cannot be interrupted."""


def _look_up(host: str, port: int, family: int) -> list[ResolveResult]:
    results: list[ResolveResult] = []
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    for found_family, _, protocol, _, address in socket.getaddrinfo(host, port, family, socket.SOCK_STREAM):
        ip = str(address[0])
        if found_family == socket.AF_INET6 and address[-1]:  # A link-local address needs its interface.
            ip = f"{ip}%{address[-1]!s}"
        results.append(
            {"hostname": host, "host": ip, "port": port, "family": found_family, "proto": protocol, "flags": flags}
        )
    return results
