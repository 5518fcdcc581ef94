"""Gives a clone its own entropy, clock, names and network settings."""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import socket
import struct
import time
from typing import Any  # Any is used for decoded JSON.

from blixard.execution.guest.root import RESOLVER, add_host_name

RNDADDENTROPY = 0x40085203  # linux/random.h
RNDRESEEDCRNG = 0x5207
MACHINE_ID = "/run/machine-id"
SIOCADDRT, SIOCSIFFLAGS, SIOCSIFADDR, SIOCSIFNETMASK, SIOCSIFHWADDR = 0x890B, 0x8914, 0x8916, 0x891C, 0x8924
IFF_UP, RTF_UP, RTF_GATEWAY = 1, 1, 2
INTERFACE = "eth0"


def prepare_identity() -> None:
    """Symlink /etc/machine-id to a file on tmpfs, where a clone can rewrite it fastest."""
    if not os.path.islink("/etc/machine-id"):
        if os.path.exists("/etc/machine-id"):
            os.unlink("/etc/machine-id")
        os.symlink(MACHINE_ID, "/etc/machine-id")


def apply_identity(identity: dict[str, Any]) -> None:
    """Apply the identity sent by the host. Raises ``OSError`` if the kernel rejects any part of it."""
    seed_kernel(bytes.fromhex(identity["seed"]))
    random.seed()
    set_clock(identity)
    socket.sethostname(identity["host_name"])
    add_host_name(identity["host_name"])
    with open(MACHINE_ID, "w", encoding="ascii") as file:
        file.write(identity["machine_id"] + "\n")
    if identity.get("network"):
        set_network(identity["network"])


def set_clock(identity: dict[str, Any]) -> None:
    time.clock_settime_ns(time.CLOCK_REALTIME, int(identity["time_ns"]))


def seed_kernel(seed: bytes) -> None:
    """Add the seed to the kernel's entropy pool and force a reseed."""
    with open("/dev/urandom", "wb", buffering=0) as device:
        fcntl.ioctl(device, RNDADDENTROPY, struct.pack("=ii", len(seed) * 8, len(seed)) + seed)
        fcntl.ioctl(device, RNDRESEEDCRNG)


def set_network(network: dict[str, str]) -> None:
    """Configure the network interface and bring it up."""
    address, _, prefix = network["address"].partition("/")
    mask = socket.inet_ntoa(struct.pack("!I", (0xFFFFFFFF << (32 - int(prefix))) & 0xFFFFFFFF))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        if network.get("mac"):
            _request(sock, SIOCSIFFLAGS, struct.pack("H", 0))
            _request(sock, SIOCSIFHWADDR, struct.pack("H6s", 1, bytes.fromhex(network["mac"].replace(":", ""))))
        _request(sock, SIOCSIFADDR, _pack_address(address))
        _request(sock, SIOCSIFNETMASK, _pack_address(mask))
        _request(sock, SIOCSIFFLAGS, struct.pack("H", IFF_UP))
        with contextlib.suppress(FileExistsError):
            fcntl.ioctl(sock, SIOCADDRT, _pack_default_route(network["gateway"]))
    with open(RESOLVER, "w", encoding="ascii") as file:
        file.write(f"nameserver {network['dns']}\n")


def _request(sock: socket.socket, number: int, value: bytes) -> None:
    fcntl.ioctl(sock, number, struct.pack("16s24s", INTERFACE.encode(), value))


def _pack_address(text: str) -> bytes:
    return struct.pack("=HH4s8x", socket.AF_INET, 0, socket.inet_aton(text))


def _pack_default_route(gateway: str) -> bytes:
    """Return a ``struct rtentry``."""
    anywhere = _pack_address("0.0.0.0")  # noqa: S104 -- the default route
    numbers = (RTF_UP | RTF_GATEWAY, 0, 0, 0, 0, 0, 0, 0, 0)
    return struct.pack("L16s16s16sHh4xLPh6xPLLH6x", 0, anywhere, _pack_address(gateway), anywhere, *numbers)
