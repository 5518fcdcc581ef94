"""Exchanges frames with the host over a serial port or a vsock connection. Imports only the standard library."""

from __future__ import annotations

import glob
import mmap
import os
import socket

from blixard.execution.guest.protocol import (
    INBOX,
    INBOX_BYTES,
    MAX_PORT_WRITE,
    MAX_TO_GUEST_BYTES,
    VSOCK_HANDSHAKE,
    VSOCK_PORT,
    Frame,
    FrameReader,
    encode_frame,
)

READ_BYTES = 64 * 1024
CONGESTED_BYTES = 256 * 1024
"""Size of the send buffer above which the agent stops reading job output."""
HANDSHAKE_TIMEOUT = 5.0
_INBOX_DISK = "/dev/vdb"


def open_port() -> int:
    """Open the virtio-serial port named for the agent, falling back to the first port."""
    paths = glob.glob("/dev/virtio-ports/*agent*") or sorted(glob.glob("/dev/vport*p1"))
    if not paths:
        raise SystemExit("no virtio-serial port found in this guest")
    return os.open(paths[0], os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)


def listen_for_host() -> socket.socket:
    listener = socket.socket(socket.AF_VSOCK)
    listener.bind((socket.VMADDR_CID_ANY, VSOCK_PORT))
    listener.listen()
    return listener


def accept_host(listener: socket.socket) -> int | None:
    """Accept a live connection from the host and return its non-blocking file descriptor, or else None."""
    try:
        connection, (peer, _) = listener.accept()
        with connection:
            connection.settimeout(HANDSHAKE_TIMEOUT)
            if peer != socket.VMADDR_CID_HOST or connection.recv(len(VSOCK_HANDSHAKE)) != VSOCK_HANDSHAKE:
                return None
            connection.sendall(VSOCK_HANDSHAKE)
            connection.setblocking(False)
            return connection.detach()
    except OSError:  # restoring a VM resets its connections
        return None


class Inbox:
    """A small disk that the host uses for bulk transfers."""

    def __init__(self) -> None:
        self.exists = os.path.exists(_INBOX_DISK)
        self._pages = memoryview(b"")

    def read(self, notice: bytes) -> tuple[int, memoryview]:
        """Return the stream and data that an ``INBOX`` notice announces. The data is valid until the next call."""
        if not self._pages:
            self._pages = memoryview(mmap.mmap(-1, INBOX_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        stream, length = INBOX.unpack(notice)
        # The host modifies the disk without the kernel's knowledge, so bypass the page cache. O_DIRECT requires whole
        # pages.
        disk = os.open(_INBOX_DISK, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
        try:
            os.preadv(disk, [self._pages[: -(-length // mmap.PAGESIZE) * mmap.PAGESIZE]], 0)
        finally:
            os.close(disk)
        return stream, self._pages[:length]


class Port:
    """The connection to the host. While ``is_muted`` is set, during warm-up, outgoing frames are dropped."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.is_muted = False
        self._frames = FrameReader(MAX_TO_GUEST_BYTES)
        self._unsent = bytearray()

    @property
    def is_congested(self) -> bool:
        return len(self._unsent) > CONGESTED_BYTES

    def receive(self) -> list[Frame] | None:
        """Return the complete frames received so far, or None if no host is connected. Raises ``Malformed``."""
        found: list[Frame] = []
        while True:
            try:
                data = os.read(self.descriptor, READ_BYTES)
            except BlockingIOError:
                return found
            except OSError:  # the vsock connection was reset
                data = b""
            if not data:
                return found or None
            found.extend(self._frames.feed(data))

    def send(self, kind: int, channel: int, body: bytes = b"") -> None:
        if not self.is_muted:
            self._unsent += encode_frame(kind, channel, body)
            self.flush()

    def flush(self) -> None:
        """Write as much buffered data as possible without blocking."""
        try:
            while self._unsent:
                del self._unsent[: os.write(self.descriptor, self._unsent[:MAX_PORT_WRITE])]
        except OSError:  # the port is full, or it was reset, which ``receive`` reports
            return

    def reset(self) -> None:
        """Discard all buffered data, which would be meaningless to the next host connection."""
        self._frames = FrameReader(MAX_TO_GUEST_BYTES)
        self._unsent.clear()
