"""The host allowlist of a sandboxed job: exact pairs of a host name or address and a port."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Container, Iterable, Sequence
from typing import TypeAlias

import msgspec

from blixard.domain.rules.limits import MAX_ALLOWED_HOSTS
from blixard.errors import InvalidRequest, LimitExceeded

_NAME = re.compile(r"(?=.{1,253}\Z)[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9])?(\.[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9])?)*")
_KEY = re.compile(r"[a-z_][a-z0-9_]{0,62}\.key")
_TRANSLATED = ("64:ff9b::/96", "64:ff9b:1::/48", "2002::/16", "2001::/32", "::/96")
"""IPv6 ranges that embed IPv4 addresses, which may be private."""
PIP = "pip"
"""Alias for the hosts in pip's configuration on the worker that runs the job."""
KEY_SUFFIX = ".key"
"""``NAME.key`` is an alias for the host of a proxied credential, which the worker adds to each request."""
KEY_PORT = 80
IpAddress: TypeAlias = "ipaddress.IPv4Address | ipaddress.IPv6Address"


class Host(msgspec.Struct, frozen=True):
    """An allowlist entry.

    ``name`` is a lowercase host name, or an IPv4 address if ``is_address`` is true. For a ``NAME.key`` alias, ``key``
    is the name of the proxied credential.
    """

    name: str
    port: int
    is_address: bool
    key: str = ""


def parse_host(entry: str, *, field: str = "grants.hosts") -> Host:
    """Parse ``NAME:PORT``, ``ADDRESS:PORT`` or ``NAME.key``. Raise ``InvalidRequest`` if the entry is invalid."""
    if key := credential_name(entry):
        return Host(entry, KEY_PORT, is_address=False, key=key)
    name, colon, port = entry.rpartition(":")
    if not colon or not re.fullmatch(r"[0-9]{1,10}", port) or not 1 <= int(port) <= 65_535:
        raise InvalidRequest(
            f"{entry!r} has no port", field=field, hint="use HOST:PORT, such as api.example.org:443, or pip"
        )
    name = name.lower().removesuffix(".")
    if ":" in name or "[" in name:
        raise InvalidRequest(
            f"{entry!r} is an IPv6 address, which is not supported",
            field=field,
            hint="use a host name or an IPv4 address",
        )
    if _is_address(name):
        return Host(name, int(port), is_address=True)
    if not _NAME.fullmatch(name) or name.rpartition(".")[2].isdecimal():
        raise InvalidRequest(f"{entry!r} is not a valid host name or IPv4 address", field=field, hint="write HOST:PORT")
    if name == "localhost" or name.endswith(".localhost"):
        raise InvalidRequest(
            f"{entry!r} refers to the sandbox itself",
            field=field,
            hint=f"use 127.0.0.1:{port} to reach the worker's host",
        )
    return Host(name, int(port), is_address=False)


def credential_name(entry: str) -> str:
    """Return the credential name in ``NAME.key``, or an empty string for any other entry."""
    return entry.removesuffix(KEY_SUFFIX) if _KEY.fullmatch(entry) else ""


def credential_names(entries: Iterable[str]) -> tuple[str, ...]:
    return tuple(key for entry in entries if (key := credential_name(entry)))


def check_hosts(entries: Sequence[str]) -> None:
    if len(entries) > MAX_ALLOWED_HOSTS:
        raise LimitExceeded(
            f"{len(entries)} hosts are listed; the limit is {MAX_ALLOWED_HOSTS} (MAX_ALLOWED_HOSTS)",
            field="grants.hosts",
        )
    parsed = [PIP if entry == PIP else parse_host(entry) for entry in entries]
    if len(set(parsed)) < len(parsed):
        raise InvalidRequest("duplicate host", field="grants.hosts")


def is_public_address(address: IpAddress) -> bool:
    """Return whether the address is public, so that an allowed host name may resolve to it.

    Private, loopback, link-local, metadata, multicast and reserved addresses are not public.
    """
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is not None:
            return is_public_address(address.ipv4_mapped)
        if any(address in ipaddress.ip_network(network) for network in _TRANSLATED):
            return False
    return address.is_global and not address.is_multicast and not address.is_reserved


def is_allowed(address: IpAddress, port: int, hosts: Container[Host]) -> bool:
    """Return whether a worker may connect to the address for a job: it must be public, or be listed itself."""
    return is_public_address(address) or Host(str(address), port, is_address=True) in hosts


def _is_address(name: str) -> bool:
    try:
        ipaddress.IPv4Address(name)
    except ValueError:
        return False
    return True
