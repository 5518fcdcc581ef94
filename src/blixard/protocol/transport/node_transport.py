"""Connections to cluster nodes, which may present another certificate to clients than to each other."""

from __future__ import annotations

import contextlib
from urllib.parse import urlsplit

import msgspec

from blixard.protocol.transport.connections import AiohttpTransport, HttpRequest, HttpResponse, NotTrusted

NODE_NAME = "node.blixard.invalid"
"""The TLS server name for which a node with ``server.tls_certificate`` presents its certificate from the cluster."""


class NodeTransport(AiohttpTransport):
    """A transport that connects again with ``NODE_NAME`` if it does not trust a node's default certificate."""

    _named_address = ""
    """The last address that needed ``NODE_NAME``, which saves a failed handshake for each further request."""

    async def send(self, request: HttpRequest) -> HttpResponse:
        address = urlsplit(request.url).netloc
        is_named = address == self._named_address
        try:
            return await self._send(request, is_named=is_named)
        except NotTrusted:
            with contextlib.suppress(NotTrusted):
                response = await self._send(request, is_named=not is_named)
                self._named_address = "" if is_named else address
                return response
            raise

    async def _send(self, request: HttpRequest, *, is_named: bool) -> HttpResponse:
        return await super().send(msgspec.structs.replace(request, server_name=NODE_NAME) if is_named else request)
