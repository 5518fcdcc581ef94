"""HTTP requests to the engines of other nodes."""

from __future__ import annotations

import ssl

from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.errors import ConfigError, StoreUnavailable
from blixard.protocol.transport.connections import make_ssl_context
from blixard.protocol.transport.short_http import HttpReply, ShortHttpClient


def open_client(settings: NodeSettings, seconds: float) -> ShortHttpClient:
    """Return a client that trusts only the cluster's CA. Raises ``StoreUnavailable`` if that cannot be loaded."""
    return ShortHttpClient(seconds, _create_ssl_context(settings))


async def call_engine(
    client: ShortHttpClient,
    settings: NodeSettings,
    address: str,
    endpoint: str,
    method: str = "GET",
    body: object = None,
) -> HttpReply:
    """Call the ``membership`` or ``metrics`` endpoint of the engine at ``address``. Raises ``TRANSPORT_ERRORS``."""
    scheme = "http" if settings.tls is None else "https"
    return await client.request(
        f"{scheme}://{address}/cluster/{endpoint}/sqlite",
        method,
        body=body,
        headers={"X-API-SECRET": settings.api_secret, "Accept": "application/json"},
    )


def _create_ssl_context(settings: NodeSettings) -> ssl.SSLContext | bool:
    if settings.tls is None:
        return True
    try:
        return make_ssl_context(settings.tls.authority)
    except ConfigError as error:
        raise StoreUnavailable(f"cannot load the cluster's CA certificate: {error.message}") from error
