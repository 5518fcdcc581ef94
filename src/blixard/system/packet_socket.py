"""Unix sockets that deliver whole packets with file descriptors: SEQPACKET on Linux, and frames on macOS."""

from __future__ import annotations

import array
import errno
import os
import select
import socket
import struct
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from blixard.system.descriptors import open_unlinked_file

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

if sys.platform == "linux":
    RECEIVE_FLAGS = int(socket.MSG_CMSG_CLOEXEC)
else:
    RECEIVE_FLAGS = 0

LOSES_SOCKETS_IN_TRANSIT = sys.platform == "darwin"
"""Whether the sender of a socket must keep it open until it is received. macOS would shut it down as garbage."""
HEAD_BYTES = 1016
_MARK = b"\xc1blx"
_FRAME = struct.Struct(f"=4sI{HEAD_BYTES}s")
"""The mark, the packet's length and its head. macOS splits no write below its low-water mark of 2,048 bytes."""
_MAX_DESCRIPTORS = 16
_Ancillary = list[tuple[int, int, bytes]]


def create_socket_pair() -> tuple[socket.socket, socket.socket]:
    if sys.platform == "darwin":
        one, other = socket.socketpair()
        return FramedSocket(fileno=one.detach()), FramedSocket(fileno=other.detach())
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def adopt_socket(descriptor: int) -> socket.socket:
    """Take ownership of an end of ``create_socket_pair`` that was inherited or received."""
    return FramedSocket(fileno=descriptor) if sys.platform == "darwin" else socket.socket(fileno=descriptor)


def unpack_descriptors(ancillary: Iterable[tuple[int, int, ReadableBuffer]]) -> list[int]:
    numbers = array.array("i")
    for level, kind, buffer in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            data = bytes(buffer)
            numbers.frombytes(data[: len(data) - len(data) % numbers.itemsize])
    return numbers.tolist()


def _pack_descriptors(descriptors: list[int]) -> _Ancillary:
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors).tobytes())] if descriptors else []


class FramedSocket(socket.socket):
    """A stream socket that behaves like a SEQPACKET socket.

    Each packet is one small frame of a fixed size, and whatever does not fit travels in an attached file. One system
    call thus moves a whole packet, even if several processes share the socket or one of them is killed.
    """

    def send(self, data: ReadableBuffer, flags: int = 0, /) -> int:
        return self.sendmsg([data], (), flags)

    def sendmsg(
        self,
        buffers: Iterable[ReadableBuffer],
        ancillary: Iterable[tuple[int, int, ReadableBuffer]] = (),
        flags: int = 0,
        _address: object = None,
        /,
    ) -> int:
        packet = b"".join(buffers)
        frame = _FRAME.pack(_MARK, len(packet), packet)
        descriptors = unpack_descriptors(ancillary)
        if len(packet) <= HEAD_BYTES:
            self._send_frame(frame, descriptors, flags)
        else:
            with open(open_unlinked_file(), "wb") as tail:
                tail.write(packet[HEAD_BYTES:])
                tail.flush()
                self._send_frame(frame, [*descriptors, tail.fileno()], flags)
        return len(packet)

    def _send_frame(self, frame: bytes, descriptors: list[int], flags: int) -> None:
        while True:
            try:
                super().sendmsg([frame], _pack_descriptors(descriptors), flags)
            except OSError as error:
                if error.errno == errno.ENOTCONN:  # The peer closed its end during the call.
                    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
                if error.errno != errno.EMSGSIZE:  # A full socket reports this instead of waiting with descriptors.
                    raise
                self._wait_for_space()
            else:
                return

    def _wait_for_space(self) -> None:
        if not self.getblocking():
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        poller = select.poll()
        poller.register(self, select.POLLOUT)
        poller.poll()

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """Receive a packet and close its descriptors. ``MSG_PEEK`` shows at most ``HEAD_BYTES``."""
        if flags & socket.MSG_PEEK:
            head, _ = _parse_frame(super().recv(_FRAME.size, flags))
            return head[:size]
        return self.recvmsg(size, 0, flags)[0]

    def recvmsg(self, size: int, space: int = 0, flags: int = 0, /) -> tuple[bytes, _Ancillary, int, None]:
        # Always accept descriptors: macOS opens them in this process even if there is no space for their numbers.
        frame, ancillary, _, _ = super().recvmsg(_FRAME.size, socket.CMSG_SPACE(4 * _MAX_DESCRIPTORS), flags)
        descriptors = unpack_descriptors(ancillary)
        packet, length = _parse_frame(frame)
        if length > len(packet) and descriptors:
            with open(descriptors.pop(), "rb", buffering=0) as tail:
                packet += os.pread(tail.fileno(), min(length, size), 0)
        while descriptors and not space:
            os.close(descriptors.pop())
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        return packet[:size], _pack_descriptors(descriptors), 0, None

    def recvmsg_into(
        self, buffers: Iterable[WriteableBuffer], space: int = 0, flags: int = 0, /
    ) -> tuple[int, _Ancillary, int, None]:
        (buffer,) = buffers
        view = memoryview(buffer)
        packet, ancillary, _, _ = self.recvmsg(len(view), space, flags)
        view[: len(packet)] = packet
        return len(packet), ancillary, 0, None


def _parse_frame(frame: bytes) -> tuple[bytes, int]:
    """Return a packet's head and length. Bytes that a job wrote directly are passed on, for the reader to reject."""
    if len(frame) < _FRAME.size or not frame.startswith(_MARK):
        return frame, len(frame)
    _, length, head = _FRAME.unpack(frame)
    return head[:length], length
