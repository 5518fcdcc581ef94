"""Finds this user's local servers that have started but are not listening yet, which is slow on a busy host."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from blixard.system.platforms import IS_LINUX

_LISTENING = b"0A"
"""The TCP_LISTEN state in /proc/net/tcp."""


def find_starting_servers() -> list[int]:
    """Return the PIDs of servers that are still starting, or an empty list if /proc is unavailable."""
    servers = list(_find_servers()) if IS_LINUX else []
    listening = _find_listening_inodes() if servers else set()
    return [int(process.name) for process in servers if listening.isdisjoint(_socket_inodes(process))]


def _find_servers() -> Iterator[Path]:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has exited.
            argv = [arg.rpartition(b"/")[2] for arg in (process / "cmdline").read_bytes().split(b"\0")]
            is_server = b"serve" in argv and b"blixard" in argv[: argv.index(b"serve")]
            if is_server and process.stat().st_uid == os.geteuid() and _shares_network(process):
                yield process


def _shares_network(process: Path) -> bool:
    """Return False for a server in another network namespace, such as a container's, which never seems to listen."""
    # Unlike ``ns/net``, this file is visible even if the process is not dumpable. Each namespace has its own inode.
    return (process / "net/tcp").samefile("/proc/net/tcp")


def _socket_inodes(process: Path) -> set[bytes]:
    """Return the inodes of a process's sockets."""
    found = set()
    with contextlib.suppress(OSError):
        for descriptor in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                kind, _, inode = os.fsencode(descriptor.readlink()).partition(b":[")
                if kind == b"socket":
                    found.add(inode.removesuffix(b"]"))
    return found


def _find_listening_inodes() -> set[bytes]:
    """Return the inodes of all listening TCP sockets."""
    found = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError):
            rows = [line.split() for line in Path(table).read_bytes().splitlines()[1:]]
            found |= {row[9] for row in rows if row[3] == _LISTENING}
    return found
