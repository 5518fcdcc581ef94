"""The wire protocol between the host and a guest agent. Imports only the standard library.

A frame is a header (body length, kind, channel) followed by a body. Channel 0 is the control channel. The host opens
every other channel, each with a number that it has not used before. A ``DATA`` body starts with a byte that identifies
the stream, a ``WINDOW`` body is a byte count, and a ``SIGNAL`` body is a signal number. ``REQUEST``, ``REPLY``,
``OPEN`` and ``EVENT`` bodies are JSON objects.

Flow control: each side may send ``WINDOW_BYTES`` of data per channel, plus whatever the other side has granted with
``WINDOW`` frames. Exceeding the window or sending a malformed frame is a protocol violation, after which the guest is
considered lost.

Exchanges, all initiated by the host:

- ``REQUEST`` ``{"id", "op": "hello" | "freeze" | "reseed" | "clock" | "ping" | "status" | "sync" | "shutdown", ...}``
  -> ``REPLY`` ``{"id", ...}``. An agent only acknowledges an operation that it does not know. ``freeze`` stops all
  programs until the next ``reseed`` or ``clock``.
- ``OPEN`` ``{"kind": "job" | "program" | "listen" | "accept", ...}``, followed by ``DATA``, ``END``, ``SIGNAL`` and
  ``RESIZE`` -> ``EVENT`` ``{"event": "started"}``, ``DATA`` and ``END``, then ``EVENT`` ``{"event": "exited", ...}``
  when all processes have exited, and ``CLOSED`` when cleanup is complete.
"""

from __future__ import annotations

import enum
import os
import struct
from abc import ABC, abstractmethod
from collections.abc import Iterator

VERSION = 6
"""The protocol version, which must match on both sides."""
HEAD = struct.Struct("<IBI")
WINDOW = struct.Struct("<I")
ENTRY = struct.Struct("<BHQH")
PACKET_HEAD = struct.Struct("<I")
INBOX = struct.Struct("<BI")

VSOCK_VARIABLE = "BLIXARD_VSOCK"
"""Set on the kernel command line if the host connects over vsock instead of a serial port."""
VSOCK_PORT = 1023
"""A privileged port, which jobs cannot bind."""
VSOCK_HANDSHAKE = b"\x16"
"""The first byte on a vsock connection. The host sends it, and the guest echoes it."""

KIB = 1024
MAX_PORT_WRITE = 32 * KIB
"""The largest write to the port that the guest kernel accepts."""
CHUNK_BYTES = MAX_PORT_WRITE - HEAD.size - 1
"""Maximum payload of a ``DATA`` frame."""
MAX_TO_HOST_BYTES = 64 * KIB
"""Maximum body size of a frame from the guest."""
MAX_TO_GUEST_BYTES = 4096 * KIB
"""Maximum body size of a frame to the guest. Fits 1 MiB of JSON-escaped arguments plus the environment."""
WINDOW_BYTES = 512 * KIB
INBOX_BYTES = 1024 * KIB
"""Size of the bulk transfer disk. The port moves 4 KiB at a time, at 0.2 ms each in an emulated guest."""
MAX_CHANNEL = (1 << 32) - 1
MAX_PACKET_BYTES = 33 * KIB * KIB
"""Large enough for a 16 MiB result or for arguments. Blixard never sends larger packets."""
MAX_PATH_BYTES = 5 * KIB
"""Fits the longest valid output path: ``MAX_ARTIFACT_DEPTH`` directories and a file name, 255 bytes each."""
MAX_ENTRIES = 100_000
"""Maximum number of files and directories in one stream."""
TELL = "/bundle/.tell"
"""The FIFO to which a command writes report lines. Commands have no bundle, so the directory is otherwise unused."""
DISKS = ("base", "layer", "files", "state")
"""The block devices that follow the guest image and the inbox, in order. See ``VmDisks``."""

KILL = 9
"""In a ``SIGNAL`` frame, kills the channel's whole cgroup. Other signals go to the main process's group."""


class FrameKind(enum.IntEnum):
    REQUEST = 1
    REPLY = 2
    OPEN = 3
    DATA = 4
    END = 5
    """EOF on one stream of a channel. The body is the stream's id."""
    WINDOW = 6
    SIGNAL = 7
    RESIZE = 8
    """The rows and columns of a program's terminal, as two 16-bit integers."""
    EVENT = 9
    CLOSED = 10


class DataStream:
    """Stream ids, sent as the first byte of a ``DATA`` body."""

    STDIN = 0
    STDOUT = 1
    STDERR = 2
    PACKET = 3
    """Length-prefixed packets between host and runner (``blixard.execution.backends.executor.messages``)."""
    FILES = 4
    """A sequence of ``ENTRY``, path and content: code, inputs and granted files, or the files that a job wrote."""

    TOLD = 5
    """Report lines from a command or Wasm module, possibly split across frames."""

    INBOX = 6
    """An ``INBOX`` notice: a stream id and a length. The data starts the inbox until this frame is acknowledged."""


class EntryKind:
    DIRECTORY = 1
    FILE = 2
    LINK = 3
    """A symbolic link; the content is its target."""
    REMOVED = 4
    """Guest to host: the path was deleted."""
    HOLLOW = 5
    """Guest to host: the name and size of a file that exceeds a limit. No content follows."""
    ATTRIBUTES = 6
    """The final mode of a finished entry, with its mtime in nanoseconds as the size."""


_KINDS = frozenset(int(kind) for kind in FrameKind)
_KINDS_WITH_CONTENT = frozenset({EntryKind.FILE, EntryKind.LINK})
"""Entry kinds that are followed by content."""
_ENTRY_KINDS = _KINDS_WITH_CONTENT | {EntryKind.DIRECTORY, EntryKind.REMOVED, EntryKind.HOLLOW, EntryKind.ATTRIBUTES}
Frame = tuple[int, int, bytes]
"""Kind, channel, body."""


class Malformed(Exception):
    """The peer violated the protocol."""


def encode_frame(kind: int, channel: int, body: bytes = b"") -> bytes:
    return HEAD.pack(len(body), kind, channel) + body


class FrameReader:
    """Splits a byte stream into frames, buffering at most one incomplete frame of up to ``max_body`` bytes."""

    def __init__(self, max_body: int) -> None:
        self._max_body = max_body
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yield each complete frame. Raises ``Malformed``, after which the reader must not be used."""
        self._buffer += data
        start = 0
        try:
            while len(self._buffer) - start >= HEAD.size:
                length, kind, channel = HEAD.unpack_from(self._buffer, start)
                if length > self._max_body:
                    raise Malformed(f"frame of {length} bytes exceeds the limit of {self._max_body}")
                if kind not in _KINDS:
                    raise Malformed(f"unknown frame kind {kind}")
                end = start + HEAD.size + length
                if len(self._buffer) < end:
                    return
                body = bytes(self._buffer[start + HEAD.size : end])
                start = end
                yield kind, channel, body
        finally:
            del self._buffer[:start]

    @property
    def is_between_frames(self) -> bool:
        return not self._buffer


class PacketAssembler:
    """Reassembles length-prefixed packets from a byte stream."""

    def __init__(self, max_bytes: int = MAX_PACKET_BYTES) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> Iterator[bytes]:
        """Yield each complete packet. Raises ``Malformed``."""
        self._buffer += data
        while len(self._buffer) >= PACKET_HEAD.size:
            (length,) = PACKET_HEAD.unpack_from(self._buffer)
            if length > self._max_bytes:
                raise Malformed(f"packet of {length} bytes exceeds the limit of {self._max_bytes}")
            end = PACKET_HEAD.size + length
            if len(self._buffer) < end:
                return
            packet = bytes(self._buffer[PACKET_HEAD.size : end])
            del self._buffer[:end]
            yield packet


def encode_packet(packet: bytes) -> bytes:
    return PACKET_HEAD.pack(len(packet)) + packet


class FileEntry:
    """The header of an entry in a file stream, followed by ``size`` bytes. ``path`` is relative, without ``..``."""

    __slots__ = ("kind", "mode", "path", "size")

    def __init__(self, kind: int, path: str, mode: int = 0, size: int = 0) -> None:
        self.kind = kind
        self.path = path
        self.mode = mode
        self.size = size

    def encode(self) -> bytes:
        path = self.path.encode(errors="surrogateescape")
        return ENTRY.pack(self.kind, self.mode & 0o7777, self.size, len(path)) + path


def encode_attributes(path: str, mode: int, modified_ns: int) -> bytes:
    """Return an ``ATTRIBUTES`` entry. A time before 1970 or after 2262 is clamped."""
    return FileEntry(EntryKind.ATTRIBUTES, path, mode, min(max(modified_ns, 0), (1 << 63) - 1)).encode()


class EntryReader:
    """Parses a file stream incrementally into entries and content chunks, without buffering whole files."""

    def __init__(self, max_bytes: int) -> None:
        self._left = max_bytes
        self._max_bytes = max_bytes
        self._entries = 0
        self._content = 0
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> Iterator[FileEntry | bytes | memoryview]:
        """Yield each entry followed by its content. Raises ``Malformed`` for invalid data or beyond ``max_bytes``."""
        if self._content and data:  # fast path: most of a large file bypasses the buffer
            chunk, data = data[: self._content], data[self._content :]
            self._content -= len(chunk)
            yield chunk
        buffer = self._buffer
        buffer += data
        while True:
            if self._content:
                chunk = bytes(buffer[: self._content])
                if not chunk:
                    return
                del buffer[: len(chunk)]
                self._content -= len(chunk)
                yield chunk
                continue
            entry = self._next_entry()
            if entry is None:
                return
            self._content = entry.size if entry.kind in _KINDS_WITH_CONTENT else 0
            yield entry

    @property
    def is_between_entries(self) -> bool:
        return not self._content and not self._buffer

    def _next_entry(self) -> FileEntry | None:
        buffer = self._buffer
        if len(buffer) < ENTRY.size:
            return None
        kind, mode, size, length = ENTRY.unpack_from(buffer)
        if kind not in _ENTRY_KINDS or not 0 < length <= MAX_PATH_BYTES:
            raise Malformed(f"invalid entry: kind {kind}, path of {length} bytes")
        if len(buffer) < ENTRY.size + length:
            return None
        path = bytes(buffer[ENTRY.size : ENTRY.size + length]).decode(errors="surrogateescape")
        del buffer[: ENTRY.size + length]
        self._check(kind, path, size)
        return FileEntry(kind, path, mode & 0o7777, size)

    def _check(self, kind: int, path: str, size: int) -> None:
        if "\0" in path or any(part in ("", ".", "..") for part in path.split("/")):
            raise Malformed(f"invalid entry path {path!r}")
        if size and kind in (EntryKind.DIRECTORY, EntryKind.REMOVED):
            raise Malformed(f"received content for {path!r}, which is not a file")
        if kind == EntryKind.LINK and not 0 < size <= MAX_PATH_BYTES:
            raise Malformed(f"invalid link {path!r}: target is {size} bytes")
        self._entries += kind != EntryKind.ATTRIBUTES  # It creates nothing.
        self._left -= size if kind in _KINDS_WITH_CONTENT else 0
        if self._entries > MAX_ENTRIES:
            raise Malformed(f"more than {MAX_ENTRIES} files and directories")
        if self._left < 0:
            raise Malformed(f"total file size is more than {self._max_bytes} bytes")


class EntryWriter(ABC):
    """Base class for extracting a file stream incrementally. ``_file`` is the descriptor of the current file."""

    def __init__(self, max_bytes: int) -> None:
        self._reader = EntryReader(max_bytes)
        self._file = -1
        self._left = 0

    def feed(self, data: bytes | memoryview) -> None:
        """Process the next chunk, blocking on disk I/O. Raises ``Malformed`` or ``OSError``."""
        for item in self._reader.feed(data):
            if isinstance(item, FileEntry):
                self._begin(item)
            else:
                self._left -= len(item)
                self._write_content(item)

    def close(self) -> None:
        """Close the current file, even if it is incomplete."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    @abstractmethod
    def _begin(self, entry: FileEntry) -> None:
        """Create the entry. Must set ``_left`` and, for a regular file, ``_file``."""

    def _write_content(self, data: bytes | memoryview) -> None:
        """Write a chunk of the current file. Subclasses handle the content of symlinks."""
        while data:
            data = data[os.write(self._file, data) :]
        self._close_if_complete()

    def _close_if_complete(self) -> None:
        if not self._left:
            self.close()
