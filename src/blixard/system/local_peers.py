"""Distinguishes a user's own processes from sandboxed code, which has the same user id on the host.

The server and the control sockets call this module for the clients of their Unix sockets. It keeps no list of
sandboxes, so it also recognizes those of other workers and data directories. See server/api/DESIGN.md, section 3.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import re
import socket
import struct
import sys
from collections.abc import Iterator
from pathlib import Path

from blixard.errors import Forbidden
from blixard.system.unix_sockets import ConnectedSocket, find_darwin_peer_user

_SO_PEERPIDFD = 77  # Linux 6.5
_CREDENTIALS = struct.Struct("=iII")


class PeerKind(enum.Enum):
    """Where the other end of a local connection runs. Only ``HOST`` may be trusted."""

    HOST = enum.auto()
    SANDBOX = enum.auto()
    UNKNOWN = enum.auto()


def is_host_root(user: int) -> bool:
    """Return whether a user id is the host's root, which no sandbox runs as. UID 0 in a user namespace is not."""
    return user == 0 and has_host_uid_map()


def has_host_uid_map() -> bool:
    """Return whether this process sees the host's user ids unmapped."""
    try:
        return Path("/proc/self/uid_map").read_text().split() == ["0", "0", "4294967295"]
    except OSError:
        return False


def identify_unix_peer(connection: ConnectedSocket) -> PeerKind:
    """Classify the process that connected to a Unix socket. Passing the socket on does not change the result.

    Call it as soon as the connection is accepted: a process that has exited is ``UNKNOWN``.
    """
    if sys.platform == "darwin":  # It has no sandboxes, so the user decides.
        return PeerKind.HOST if find_darwin_peer_user(connection) in {0, os.geteuid()} else PeerKind.UNKNOWN
    try:
        pid, user, _ = _CREDENTIALS.unpack(
            connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        )
        if is_host_root(user):
            return PeerKind.HOST
        with _open_peer(connection, pid) as process:
            return PeerKind.SANDBOX if _is_sandboxed(process) else PeerKind.HOST
    except OSError:
        return PeerKind.UNKNOWN


def peer_rejected_error() -> Forbidden:
    """Return the error for a peer other than ``HOST`` on a control socket, which accepts no tokens."""
    return Forbidden(
        "sandboxed or unidentified processes may not use this socket",
        hint="send the request to a server with a token",
    )


@contextlib.contextmanager
def _open_peer(connection: ConnectedSocket, pid: int) -> Iterator[int]:
    """Yield the peer's directory in /proc. Raises ``OSError`` if the peer has exited, since its PID may be reused."""
    try:
        (pidfd,) = struct.unpack("=i", connection.getsockopt(socket.SOL_SOCKET, _SO_PEERPIDFD, 4))
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise
        with _open_process(pid) as process:
            yield process
        return
    try:
        pid = _pidfd_pid(pidfd)
        with _open_process(pid) as process:
            if _pidfd_pid(pidfd) != pid:
                raise ProcessLookupError(pid)
            yield process
    finally:
        os.close(pidfd)


def _pidfd_pid(pidfd: int) -> int:
    """Return the PID in /proc; 0 if the process is in an outer PID namespace, and -1 if it has exited."""
    return int(_parse_field(Path(f"/proc/self/fdinfo/{pidfd}").read_bytes(), b"Pid:")[0])


def _is_sandboxed(process: int) -> bool:
    """Return whether a process has the three properties that every sandbox and hypervisor has and cannot give up.

    They are a nested PID namespace, no_new_privs, and a hard limit of 0 for core files. Containers and packaged
    browsers have some of them, but rarely all. Every user can read them, even if the process is not dumpable.
    """
    status = _read(process, "status")
    if b"\nNSpid:" not in status:  # a kernel without PID namespaces, and so without sandboxes
        return False
    return (
        len(_parse_field(status, b"NSpid:")) > 1
        and _parse_field(status, b"NoNewPrivs:") == [b"1"]
        and _parse_field(_read(process, "limits"), b"Max core file size")[1] == b"0"
    )


@contextlib.contextmanager
def _open_process(pid: int) -> Iterator[int]:
    """Yield a process's directory in /proc. It keeps referring to that process even if the PID is reused."""
    process = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield process
    finally:
        os.close(process)


def _read(process: int, name: str) -> bytes:
    with open(os.open(name, os.O_RDONLY, dir_fd=process), "rb") as file:
        return file.read()


def _parse_field(text: bytes, name: bytes) -> list[bytes]:
    """Return the values after ``name`` at the start of a line. The kernel omits lines while a process exits."""
    # A process chooses its own name, but the kernel escapes line feeds in it.
    found = re.search(rb"^%b(.+)" % re.escape(name), text, re.MULTILINE)
    if found is None:
        raise ProcessLookupError(name)
    return found[1].split()
