"""Messages between the worker, the Wasm zygote and its executors.

A frame consists of a four-byte length, a one-byte tag and a body. This module does not import the Wasm runtime, because
the worker does not need it.
"""

from __future__ import annotations

import enum
import socket
import struct
from collections.abc import Iterator

import msgspec

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.sandbox.plan import SandboxPlan
from blixard.execution.backends.zygote.messages import Exited, SpawnFailed

MAX_FRAME_BYTES = 32 * MIB
"""Maximum frame size, well above any request (1 MiB of arguments, 256 KiB of spec) or report (16 MiB of result)."""

ABORTED_EXIT_CODE = 134
"""The exit code for a trap: 128 + SIGABRT, as a shell reports for a program that aborts."""
MAX_WASM_STACK_BYTES = 2 * MIB
"""Enough for CPython's recursion limit, and well below the 8 MiB stack of the executor's thread."""
NOT_READY = "NotReady"
"""The error of a run that could not start because the host is short of threads or memory."""
CONTROL_MESSAGE = struct.Struct("<Q?")
"""A control message to an executor: a run number, and whether to stop that run (True) or stream its output."""
COMPONENT_HEADER = b"\0asm\x0d\0\x01\0"
"""The first bytes of a component, which distinguish it from a core module."""
_HEAD = struct.Struct("<IB")


def describe_settings(*, fuel: bool, portable: bool = False) -> str:
    """Return a string that differs between engines whose artifacts are incompatible."""
    settings = f"epoch=1 fuel={int(fuel)} stack={MAX_WASM_STACK_BYTES} atomics=1 gc=0 multi-memory=1"
    return f"{settings} portable=1" if portable else settings


class Tag(enum.IntEnum):
    STDOUT = 1
    STDERR = 2
    STARTED = 3
    REPORT = 4
    REQUEST = 5
    TOLD = 6
    """A report line from the module to its worker."""


class ModuleLimits(msgspec.Struct, frozen=True, kw_only=True):
    """A process's resource limits, in bytes and seconds. 0 keeps the inherited limit."""

    open_files: int = 0
    file_bytes: int = 0
    address_bytes: int = 0
    cpu_seconds: int = 0


class Spawn(msgspec.Struct, frozen=True, kw_only=True):
    """Request to fork a process. Its file descriptors (job socket, control pipe, other files) are attached."""

    number: int
    limits: ModuleLimits
    sandboxed: bool = False
    """Whether to fork it into new namespaces, which are destroyed when it exits. Its request describes the sandbox."""


class Spawned(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The process has started. Its pidfd is attached, if the kernel has pidfds."""

    pid: int


class ZygoteNotice(msgspec.Struct, frozen=True, array_like=True):
    """Notice that a process has started or exited. ``Exited`` is sent after it has been reaped."""

    number: int
    event: Spawned | SpawnFailed | Exited


class Preopen(msgspec.Struct, frozen=True, array_like=True):
    """A WASI preopen: the directory ``host``, as the executor sees it, which the module knows as ``guest``."""

    host: str
    guest: str
    writable: bool


class CommandComponent(msgspec.Struct, frozen=True, kw_only=True):
    """What is needed to run a WASI 0.2 command component."""

    interface: str
    """The name, with its version, under which the component exports ``wasi:cli/run``."""
    memories: int
    """The number of memories among which the memory limit is divided."""


class RunRequest(msgspec.Struct, frozen=True, kw_only=True, tag="run"):
    """Request to run a module. ``key`` identifies the cached artifact, and ``values`` are ``function``'s arguments."""

    number: int
    key: str
    artefact: str
    component: CommandComponent | None = None
    module_memories: int = 1
    """The number of memories among which a core module's memory limit is divided."""
    argv: tuple[str, ...] = ()
    environment: tuple[tuple[str, str], ...] = ()
    stdin: bool = False
    """Whether the last file sent with ``Spawn`` is the module's stdin. Such a process runs only one module."""
    preopens: tuple[Preopen, ...] = ()
    function: str | None = None
    values: tuple[int | float, ...] = ()
    memory_bytes: int
    fuel: int | None = None
    max_output_bytes: int
    room: SandboxPlan | None = None
    announce: bool = False
    """Whether to send ``STARTED`` just before the module's code runs."""


class CompileRequest(msgspec.Struct, frozen=True, kw_only=True, tag="compile"):
    """Request to compile the module in the first file sent with ``Spawn`` into the second."""

    room: SandboxPlan | None = None


Request = RunRequest | CompileRequest


class ModuleEnding(enum.StrEnum):
    RETURNED = "returned"
    EXITED = "exited"
    TRAPPED = "trapped"
    INTERRUPTED = "interrupted"
    REFUSED = "refused"
    """The module never ran, because it could not be prepared or instantiated. ``error`` holds the error type."""


class RunReport(msgspec.Struct, frozen=True, kw_only=True, tag="ran", omit_defaults=True):
    ending: ModuleEnding
    exit_code: int = 0
    values: tuple[int | float, ...] = ()
    error: str | None = None
    message: str = ""
    backtrace: str | None = None
    last_stdout: bytes = b""
    """The part of stdout that has not been streamed."""
    output_bytes: int = 0
    """Total size of the output, including what exceeded the limit."""
    memory_bytes: int = 0
    """Final size of the module's memory, if it exports one."""


class FunctionType(msgspec.Struct, frozen=True, array_like=True):
    params: tuple[str, ...]
    results: tuple[str, ...]


class CompileReport(msgspec.Struct, frozen=True, kw_only=True, tag="compiled", omit_defaults=True):
    """The result of a compilation. ``error`` is the attempt's error type, or empty if the artifact was written."""

    error: str = ""
    message: str = ""
    hint: str | None = None
    functions: dict[str, FunctionType] = {}
    component: CommandComponent | None = None
    module_memories: int = 1


Report = RunReport | CompileReport

encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(Request).decode
decode_report = msgspec.msgpack.Decoder(Report).decode
decode_spawn = msgspec.msgpack.Decoder(Spawn).decode
decode_notice = msgspec.msgpack.Decoder(ZygoteNotice).decode


class InvalidFrame(Exception):
    """Raised for a frame that only a faulty or malicious process could have sent."""


def encode_frame(tag: Tag, body: bytes) -> bytes:
    return _HEAD.pack(len(body), tag) + body


class ZygoteFrameReader:
    """Splits a byte stream into frames. Raises ``InvalidFrame`` for an oversized frame or an unknown tag."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[Tag, bytes]]:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _HEAD.size:
            length, tag = _HEAD.unpack_from(buffer)
            _check_header(length, tag)
            end = _HEAD.size + length
            if len(buffer) < end:
                return
            body = bytes(buffer[_HEAD.size : end])
            del buffer[:end]
            yield Tag(tag), body


def receive_frame(sock: socket.socket) -> tuple[Tag, bytes] | None:
    """Wait for the next frame and return it, or None if the peer has exited."""
    head = _receive_exactly(sock, _HEAD.size)
    if head is None:
        return None
    length, tag = _HEAD.unpack(head)
    _check_header(length, tag)
    body = _receive_exactly(sock, length)
    return None if body is None else (Tag(tag), body)


def _check_header(length: int, tag: int) -> None:
    if length > MAX_FRAME_BYTES or not Tag.STDOUT <= tag <= Tag.TOLD:
        raise InvalidFrame(f"invalid frame of {length} bytes with tag {tag}")


def _receive_exactly(sock: socket.socket, size: int) -> bytes | None:
    data = b""
    while len(data) < size:
        if not (part := sock.recv(size - len(data))):
            return None
        data += part
    return data
