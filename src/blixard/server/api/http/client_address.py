"""Determines a client's IP address, taking trusted proxies into account."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

from blixard.server.api.http.asgi import HeaderScope, HTTPScope
from blixard.server.api.http.headers import list_header_values

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Address = ipaddress.IPv4Address | ipaddress.IPv6Address
_FORWARDED = "x-forwarded-for"


def client_address(scope: HTTPScope, trusted: Sequence[Network]) -> str:
    """Return the client's IP address.

    Each proxy appends its peer's address to ``X-Forwarded-For``. The list is read from the right and only through
    trusted proxies, because the client can forge the rest.

    On the Unix socket the result is empty unless that header is set, as the server does for MCP agents' calls.
    """
    last = (scope.get("client") or ("", 0))[0]
    address = _parse_address(last)
    if last and (address is None or not _in_networks(address, trusted)):
        return last if address is None else str(address)
    for entry in reversed(_parse_forwarded_for(scope)):
        previous = _parse_address(entry)
        if previous is None:
            break
        address = previous
        if not _in_networks(address, trusted):
            break
    return str(address or "")


def _parse_forwarded_for(scope: HeaderScope) -> list[str]:
    return [entry for value in list_header_values(scope, _FORWARDED) for entry in value.split(",")]


def _in_networks(address: Address, networks: Sequence[Network]) -> bool:
    return any(address in network for network in networks)


def _parse_address(text: str) -> Address | None:
    """Parse an address such as ``10.0.0.1``, ``10.0.0.1:4711`` or ``[::1]:4711``. Return None if it is invalid."""
    text = text.strip()
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
