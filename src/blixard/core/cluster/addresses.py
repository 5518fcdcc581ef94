"""Parse and validate node addresses."""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from collections.abc import Iterable

from blixard.domain.network.address import is_loopback
from blixard.errors import ConfigError, InvalidRequest
from blixard.protocol.cluster import NodeAddresses

DEFAULT_HTTP_PORT = 3020
RAFT_PORT_OFFSET = 1
API_PORT_OFFSET = 2
_NAME = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*")
_MAX_HOST = 253


def default_ports(http: int) -> tuple[int, int]:
    """Return the default Raft and API ports for an HTTP port."""
    return http + RAFT_PORT_OFFSET, http + API_PORT_OFFSET


def default_listen(host: str) -> str:
    """Return the address to bind for a node that others reach at ``host``."""
    return host if host.replace(".", "").isdecimal() else "0.0.0.0"  # noqa: S104 -- a name may resolve to any interface


def split_address(address: str, *, field: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` into host and port. Raises ``InvalidRequest`` for a malformed address."""
    host, _, port = address.rpartition(":")
    check_host(host, field=field)
    if not re.fullmatch(r"[0-9]{1,5}", port) or not 0 < int(port) < 1 << 16:
        raise InvalidRequest(f"{address!r} has no port", field=field, hint="use HOST:PORT, such as 10.0.0.1:3021")
    return host, int(port)


def check_host(host: str, *, field: str) -> None:
    """Raise ``InvalidRequest`` unless ``host`` is a host name or IPv4 address that other nodes could connect to."""
    if ":" in host or host.startswith("["):
        raise InvalidRequest(
            f"{host!r} is an IPv6 address, which clusters do not support",
            field=field,
            hint="use a host name that resolves to it, or an IPv4 address",
        )
    if re.fullmatch(r"[0-9.]+", host):
        _check_ipv4(host, field)
    elif not _NAME.fullmatch(host) or len(host) > _MAX_HOST:
        raise InvalidRequest(
            f"{host!r} is not a valid host name or IPv4 address", field=field, hint="use an address such as 10.0.0.1"
        )


def _check_ipv4(host: str, field: str) -> None:
    try:
        address = ipaddress.IPv4Address(host)
    except ValueError as error:
        raise InvalidRequest(f"{host!r} is not a valid IPv4 address: {error}", field=field) from error
    if address.is_unspecified or address.is_multicast:
        raise InvalidRequest(
            f"other hosts cannot connect to {host}",
            field=field,
            hint="use an address that other hosts can reach; set the bind address with --listen",
        )


def find_local_address(towards: str = "192.0.2.1") -> str:
    """Return the local IPv4 address that routes to ``towards``, without sending any packets.

    Raises ``InvalidRequest`` if there is no route.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((towards, 9))
        except OSError as error:
            raise InvalidRequest(
                f"cannot determine this host's address: {error.strerror or error}",
                field="--address",
                hint="specify an externally reachable name or address: --address 10.0.0.1",
            ) from error
        return str(probe.getsockname()[0])


def certificate_hosts(node: NodeAddresses) -> list[str]:
    """Return the host names and IP addresses for a node's certificate."""
    return list(dict.fromkeys(address.rpartition(":")[0] for address in (node.raft, node.api, node.http)))


def all_loopback(node: NodeAddresses) -> bool:
    return all(is_loopback(host) for host in certificate_hosts(node))


def check_node(node: NodeAddresses) -> None:
    """Raise ``InvalidRequest`` if a node's addresses are malformed or not distinct."""
    for field in ("raft", "api", "http"):
        split_address(getattr(node, field), field=field)
    if len({node.raft, node.api, node.http}) < 3:
        raise InvalidRequest(
            "the node's addresses must be distinct", field="raft", hint="use a different port for each address"
        )


def check_ports_free(listen: str, ports: Iterable[int]) -> None:
    """Raise ``ConfigError`` if a port is in use or ``listen`` is not a local address."""
    for port in ports:
        try:
            family, kind, protocol, _, address = socket.getaddrinfo(listen, port, type=socket.SOCK_STREAM)[0]
            with socket.socket(family, kind, protocol) as bound:
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                bound.bind(address)
                bound.listen(1)
        except OSError as error:
            raise _bind_error(listen, port, error) from error


def _bind_error(listen: str, port: int, error: OSError) -> ConfigError:
    if error.errno == errno.EADDRINUSE:
        return ConfigError(
            f"port {port} is already in use on {listen}",
            hint=(
                "stop the process that is using the port, or choose other ports with --port, --raft-port and --api-port"
            ),
        )
    return ConfigError(
        f"cannot listen on {listen}:{port}: {error.strerror or error}",
        hint="--listen must be an address of this host, or 0.0.0.0 for all interfaces",
    )
