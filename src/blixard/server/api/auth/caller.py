"""Identifies the peer of a local connection: its user, and whether it runs in a sandbox.

sock_diag(7) finds the peer's socket within microseconds. Where that is blocked, for example by systemd's
``RestrictAddressFamilies=``, the fallback scans the socket tables in /proc, which takes milliseconds or more.
On macOS, no TCP client is identified.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from blixard.domain.network.address import is_loopback
from blixard.local_peers import NOBODY, PeerKind, has_host_uid_map, identify_socket_holder, is_host_root

_NETLINK_SOCK_DIAG, _BY_FAMILY, _REQUEST = 4, 20, 1
_HEAD = struct.Struct("=IHHII")
_DIAG_REQUEST = struct.Struct("=BBBxI")
_ADDRESSES = struct.Struct("!HH16s16s")
_DIAG_REPLY = struct.Struct("=xB2x48x12xII")
"""The state, uid and inode fields of an ``inet_diag_msg``; the others are skipped."""
_ANY_DEVICE_AND_COOKIE = b"\0" * 4 + b"\xff" * 8
_TIMEOUT_SECONDS = 1.0
_ALL_STATES = 0xFFFFFFFF
_LISTENING = 10
_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")

SocketAddress = tuple[str, int]


class ClientSocket(NamedTuple):
    user: int
    inode: int


class Caller:
    """The client side of a connection."""

    def __init__(
        self, caller: SocketAddress | None = None, server: SocketAddress | None = None, *, peer: PeerKind | None = None
    ) -> None:
        """Identify the client. Call this when the connection opens, because a closed socket's owner is lost.

        Pass both addresses for TCP, or ``peer`` for a Unix socket. With neither, the client is unknown.
        """
        self._addresses = (_unmap_ipv4(caller), _unmap_ipv4(server)) if caller and server else None
        self._socket: ClientSocket | None = None
        self._peer = peer
        self._needs_proc_lookup = False
        """Whether sock_diag failed, so that /proc must be scanned instead."""
        if self._addresses and is_loopback(self._addresses[0][0]):
            try:
                self._socket = query_sock_diag(*self._addresses)
            except OSError:
                self._needs_proc_lookup = True

    async def find_user(self) -> int | None:
        """Return the client's uid.

        Return None if the client has disconnected or is in another network namespace, or if /proc is unreadable.
        """
        client = await self._find_socket()
        return None if client is None or (client.user == NOBODY and not has_host_uid_map()) else client.user

    async def find_peer(self) -> PeerKind:
        """Determine whether the client runs in a sandbox. The result is cached for the connection."""
        if self._peer is None:
            client = await self._find_socket()
            if client is None:
                self._peer = PeerKind.UNKNOWN
            elif is_host_root(client.user):
                self._peer = PeerKind.HOST
            else:
                self._peer = await asyncio.to_thread(identify_socket_holder, client.inode)
        return self._peer

    async def _find_socket(self) -> ClientSocket | None:
        if self._needs_proc_lookup and self._addresses:
            self._socket = await asyncio.to_thread(search_proc_net, *self._addresses)
            self._needs_proc_lookup = False
        return self._socket


def _unmap_ipv4(endpoint: SocketAddress) -> SocketAddress:
    """Convert an IPv4-mapped IPv6 address to IPv4."""
    return endpoint[0].removeprefix("::ffff:"), endpoint[1]


def query_sock_diag(caller: SocketAddress, server: SocketAddress) -> ClientSocket | None:
    """Look up the client's socket with sock_diag. Return None if it is closed; raise ``OSError`` on failure."""
    if sys.platform != "linux":
        return None
    family = socket.AF_INET6 if ":" in caller[0] else socket.AF_INET
    addresses = (socket.inet_pton(family, address).ljust(16, b"\0") for address, _ in (caller, server))
    request = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, 0, _ALL_STATES)
    request += _ADDRESSES.pack(caller[1], server[1], *addresses) + _ANY_DEVICE_AND_COOKIE
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(_TIMEOUT_SECONDS)
        kernel.send(_HEAD.pack(_HEAD.size + len(request), _BY_FAMILY, _REQUEST, 0, 0) + request)
        reply = kernel.recv(4096)
    _, kind, _, _, _ = _HEAD.unpack_from(reply)
    if kind != _BY_FAMILY:
        number = -struct.unpack_from("=i", reply, _HEAD.size)[0]
        raise OSError(number, os.strerror(number))
    state, user, inode = _DIAG_REPLY.unpack_from(reply, _HEAD.size)
    # A socket without an inode is closed, and the kernel reports uid 0 for it. If the connection no longer exists, the
    # kernel returns any socket that is listening on the client's port.
    return ClientSocket(user, inode) if inode and state != _LISTENING else None


def search_proc_net(caller: SocketAddress, server: SocketAddress) -> ClientSocket | None:
    """Look up the client's socket in /proc/net. Return None if it is missing or the tables are unreadable."""
    wanted = set(_proc_net_pairs(caller, server))
    for table in _TABLES:
        try:
            lines = Path(table).read_bytes().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            columns = line.split()
            if (columns[1], columns[2]) in wanted and columns[9] != b"0":
                return ClientSocket(int(columns[7]), int(columns[9]))
    return None


def _proc_net_pairs(caller: SocketAddress, server: SocketAddress) -> Iterator[tuple[bytes, bytes]]:
    """Yield the address pair in /proc/net format, followed by its IPv4-mapped form if it is IPv4."""
    yield _to_hex(caller), _to_hex(server)
    if ":" not in caller[0]:
        yield _to_hex((f"::ffff:{caller[0]}", caller[1])), _to_hex((f"::ffff:{server[0]}", server[1]))


def _to_hex(endpoint: SocketAddress) -> bytes:
    """Format an address as 32-bit words in host byte order, e.g. ``0100007F:0BCC`` for 127.0.0.1:3020."""
    packed = ipaddress.ip_address(endpoint[0]).packed
    words = struct.unpack(f"={len(packed) // 4}I", packed)
    return ("".join(f"{word:08X}" for word in words) + f":{endpoint[1]:04X}").encode()
