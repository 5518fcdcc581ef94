"""The worker's HTTP proxy, which image builds use to reach registries and package indexes."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import re
from collections.abc import Sequence
from urllib.parse import unquote, urlsplit

from blixard.domain.network.host import Host, IpAddress, is_public_address
from blixard.errors import ConfigError
from blixard.protocol.transport.proxies import find_proxy


def find_worker_proxy(scheme: str, name: str, port: int) -> str | None:
    """Return the HTTP proxy for a host. With any other kind of proxy, such as SOCKS, builds connect directly."""
    with contextlib.suppress(ConfigError):
        return find_proxy(scheme, f"[{name}]:{port}" if ":" in name else f"{name}:{port}")
    return None


def order_routes(proxy: str, scheme: str, addresses: Sequence[IpAddress]) -> tuple[str | None, ...]:
    """Return the routes to try for a host with these addresses, where None is a direct connection.

    Many proxies cannot reach private addresses and tunnel only HTTPS, so such hosts are tried directly first.
    """
    is_direct = addresses and (scheme == "http" or not all(map(is_public_address, addresses)))
    return (None, proxy) if is_direct else (proxy,)


def format_basic_auth(username: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{username}:{password}'.encode()).decode()}"


async def open_tunnel(proxy: str, host: Host) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a host with the proxy's CONNECT method. Raises ``OSError``."""
    url, target = urlsplit(proxy), f"{host.name}:{host.port}"
    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
    if url.username:
        lines.append(f"Proxy-Authorization: {format_basic_auth(unquote(url.username), unquote(url.password or ''))}")
    is_tls = url.scheme == "https"
    with contextlib.ExitStack() as stack:
        try:
            reader, writer = await asyncio.open_connection(
                url.hostname, url.port or (443 if is_tls else 80), ssl=is_tls
            )
            stack.callback(writer.transport.abort)
            writer.write("\r\n".join((*lines, "", "")).encode())
            status = re.match(rb"HTTP/1\.\d (\d{3})", await reader.readuntil(b"\r\n\r\n"))
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:
            raise OSError(f"the worker's proxy is unreachable: {error}") from None
        if status is None or not status[1].startswith(b"2"):
            raise OSError(f"the worker's proxy responded with {f'HTTP {int(status[1])}' if status else 'invalid data'}")
        stack.pop_all()
    return reader, writer
