"""An HTTP client for the occasional short requests between cluster nodes."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from types import TracebackType
from typing import Self

import msgspec

from blixard.protocol.transport.connections import ConnectionBroken, HttpRequest, NotConnected
from blixard.protocol.transport.node_transport import NodeTransport

TRANSPORT_ERRORS = (NotConnected, ConnectionBroken)
"""The exceptions that ``ShortHttpClient.request`` raises."""


class HttpReply(msgspec.Struct, frozen=True):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300


class ShortHttpClient:
    """An HTTP client that ignores proxies and checks certificates with ``verify``. Use it with ``async with``."""

    def __init__(self, seconds: float, verify: ssl.SSLContext | bool = True) -> None:
        """``seconds`` is the timeout for connecting and for each read."""
        self.timeout = seconds
        self._transport = NodeTransport(verify=verify)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._transport.close()

    async def request(
        self, url: str, method: str = "GET", *, body: object = None, headers: Mapping[str, str] | None = None
    ) -> HttpReply:
        """Send ``body`` as JSON and return the response, whatever its status. Raise ``TRANSPORT_ERRORS`` on failure."""
        request = HttpRequest(
            method=method,
            url=url,
            headers={"Content-Type": "application/json", **(headers or {})} if body is not None else headers or {},
            body=None if body is None else msgspec.json.encode(body),
            connect_seconds=self.timeout,
            read_seconds=self.timeout,
        )
        response = await self._transport.send(request)
        return HttpReply(response.status, response.headers, await response.read())
