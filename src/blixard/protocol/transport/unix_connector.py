"""aiohttp's pool of connections to a Unix socket whose path may have any length. This module is slow to import."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler

from blixard.system.unix_sockets import socket_address


class UnixConnector(aiohttp.UnixConnector):
    async def _create_connection(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> ResponseHandler:
        """Connect through an address that lasts only for this call, since the directory may later be replaced."""
        async with contextlib.AsyncExitStack() as stack:
            try:
                address = stack.enter_context(socket_address(Path(self.path)))
            except OSError as error:
                raise aiohttp.ClientConnectorError(req.connection_key, error) from error
            direct = await stack.enter_async_context(aiohttp.UnixConnector(address))
            return await direct._create_connection(req, *args, **kwargs)  # noqa: SLF001 -- the hook for subclasses
