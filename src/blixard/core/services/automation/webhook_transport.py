"""Send webhook requests, with protection against server-side request forgery.

Private addresses are rejected by default. For each connection, the host name is resolved once, every address is
checked, and a checked address is used, which prevents DNS rebinding. Redirects are not followed, and proxy environment
variables are ignored.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import time
from functools import partial
from typing import Protocol
lazy from collections.abc import Mapping
lazy from types import SimpleNamespace

import msgspec
lazy import aiohttp
lazy from aiohttp.abc import AbstractResolver, ResolveResult

from blixard.domain.network.webhook import check_url, is_public, private_address_error
from blixard.errors import InvalidRequest
from blixard.protocol.transport.problems import parse_retry_after

CONNECT_TIMEOUT = 5.0
RESPONSE_TIMEOUT = 15.0
"""Total timeout for one delivery."""
IDLE_SECONDS = 1.0
"""How long a connection waits for another message. Receivers usually keep an idle connection open for longer."""
MAX_RESPONSE_BYTES = 2_048
"""How much of an error response is read for the error message."""


class DeliveryResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a delivery.

    ``status`` is None if there was no response, and ``error`` gives the reason. ``retry_after`` is the delay in seconds
    that the receiver requested.
    """

    status: int | None
    error: str | None
    seconds: float
    retry_after: float = 0.0


class WebhookTransport(Protocol):
    async def post(self, url: str, headers: Mapping[str, str], body: bytes) -> DeliveryResult: ...
    async def close(self) -> None: ...


class HttpWebhookTransport:
    """Posts consecutive messages over one connection. ``allow_private`` permits loopback and private addresses."""

    def __init__(self, *, allow_private: bool) -> None:
        self._allow_private = allow_private
        self._session: aiohttp.ClientSession | None = None

    async def post(self, url: str, headers: Mapping[str, str], body: bytes) -> DeliveryResult:
        """Post a message. Network errors are returned in the receipt, not raised."""
        started_at = time.monotonic()
        try:
            check_url(url, allow_private=self._allow_private)
            async with asyncio.timeout(RESPONSE_TIMEOUT):
                response = await self._send(url, headers, body)
            async with response:
                if 200 <= response.status < 300:  # the body of a successful response is ignored
                    return DeliveryResult(status=response.status, error=None, seconds=time.monotonic() - started_at)
                content = b""
                with contextlib.suppress(aiohttp.ClientError, OSError, TimeoutError):
                    content = await response.content.read(MAX_RESPONSE_BYTES)
                return DeliveryResult(
                    status=response.status,
                    error=_describe_response(response.status, content),
                    seconds=time.monotonic() - started_at,
                    retry_after=parse_retry_after(response.headers.get("Retry-After"), time.time()),
                )
        except InvalidRequest as refused:
            return DeliveryResult(
                status=None, error=f"{refused.message}; {refused.hint}", seconds=time.monotonic() - started_at
            )
        except TimeoutError:
            return DeliveryResult(
                status=None, error="timed out waiting for a response", seconds=time.monotonic() - started_at
            )
        except (aiohttp.ClientError, OSError) as failed:
            return DeliveryResult(status=None, error=_describe_error(failed), seconds=time.monotonic() - started_at)

    async def _send(self, url: str, headers: Mapping[str, str], body: bytes) -> aiohttp.ClientResponse:
        """Return the response. If the receiver has closed a connection that was kept open, try one other."""
        trace = {"is_reused": False}
        post = partial(
            self._open().post, url, data=body, headers=headers, allow_redirects=False, trace_request_ctx=trace
        )
        try:
            return await post()
        except aiohttp.ServerDisconnectedError, aiohttp.ClientOSError:
            if not trace["is_reused"]:
                raise
        return await post()

    async def close(self) -> None:
        """Close all connections. Idempotent, and safe to call before the first message."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    def _open(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(
                resolver=_make_validating_resolver(allow_private=self._allow_private),
                keepalive_timeout=IDLE_SECONDS,
                use_dns_cache=False,
            )
            timeout = aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT, connect=CONNECT_TIMEOUT)
            tracing = aiohttp.TraceConfig()
            tracing.on_connection_reuseconn.append(_note_reuse)
            # All namespaces share this session, so it must not keep cookies.
            self._session = aiohttp.ClientSession(
                connector=connector,
                timeout=timeout,
                trust_env=False,
                cookie_jar=aiohttp.DummyCookieJar(),
                trace_configs=[tracing],
            )
        return self._session


async def _note_reuse(_session: aiohttp.ClientSession, context: SimpleNamespace, _params: object) -> None:
    context.trace_request_ctx["is_reused"] = True


def _make_validating_resolver(*, allow_private: bool) -> aiohttp.abc.AbstractResolver:
    class ValidatingResolver(AbstractResolver):
        async def resolve(
            self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
        ) -> list[ResolveResult]:
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM, family=family)
            addresses = [str(entry[4][0]) for entry in found]
            if not allow_private and not all(is_public(address) for address in addresses):
                raise private_address_error(host)
            return [
                {
                    "hostname": host,
                    "host": str(entry[4][0]),
                    "port": port,
                    "family": entry[0],
                    "proto": entry[2],
                    "flags": socket.AI_NUMERICHOST,
                }
                for entry in found
            ]

        async def close(self) -> None:
            return

    return ValidatingResolver()


def _describe_response(status: int, content: bytes) -> str:
    if 300 <= status < 400:
        return f"{status}: redirects are not followed"
    text = " ".join(content.decode("utf-8", "replace").split())[:200]
    return f"{status}{': ' if text else ''}{text}"


def _describe_error(error: Exception) -> str:
    cause = error.__cause__ or error
    if isinstance(cause, OSError) and cause.errno is not None and cause.errno in errno.errorcode:
        return os.strerror(cause.errno)
    return str(cause)[:300] or type(cause).__name__
