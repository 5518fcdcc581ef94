"""The addresses and peers of Unix sockets."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

MAX_PATH_BYTES = 107 if sys.platform == "linux" else 103
"""Size of ``sun_path``, excluding the terminating NUL."""
# xnu's bsd/sys/un.h and bsd/sys/ucred.h
_SOL_LOCAL = 0
_LOCAL_PEERCRED = 1
_XUCRED_VERSION = 0
_XUCRED = struct.Struct("=II68x")


class ConnectedSocket(Protocol):
    """The subset of the socket interface that asyncio's and uvloop's wrappers provide."""

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


def socket_address(path: Path) -> contextlib.AbstractContextManager[str]:
    """Like ``short_path``, but a path that fits is used as it is."""
    fits = len(os.fsencode(path)) <= MAX_PATH_BYTES
    return contextlib.nullcontext(str(path)) if fits else short_path(path)


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield an equivalent path within the limit for Unix sockets, however deep the directory is. Raises ``OSError``."""
    if sys.platform == "linux":
        directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield f"/proc/self/fd/{directory}/{path.name}"
        finally:
            os.close(directory)
    else:
        import tempfile  # Imported lazily: it would slow down short commands.

        with tempfile.TemporaryDirectory(prefix="blixard-", dir="/tmp") as private:  # TMPDIR is itself long on macOS.
            link = Path(private, "link")
            link.symlink_to(path.parent.absolute())
            yield str(link / path.name)


def find_darwin_peer_user(connection: ConnectedSocket) -> int | None:
    """Return the effective user that the peer had when it connected, or None if macOS does not report it."""
    try:
        version, user = _XUCRED.unpack(connection.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size))
    except (OSError, struct.error):
        return None
    return int(user) if version == _XUCRED_VERSION else None


def are_peers_anonymous() -> bool:
    """Return whether this is a Mac that refuses to report peers, so that even the server's socket needs a token."""
    if sys.platform != "darwin":
        return False
    left, right = socket.socketpair()
    with left, right:
        return find_darwin_peer_user(left) is None
