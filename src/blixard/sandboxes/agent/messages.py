"""Messages between the sandbox host and the sandbox agent, framed as a four-byte length followed by MessagePack.

``number`` identifies a command, and the agent echoes it in its reply. ``program`` and ``cell`` hold the number of the
command that started the program or cell.
"""

from __future__ import annotations

import datetime as dt
import struct
from collections.abc import Iterator

import msgspec

from blixard.domain.cell import CellError, Shown
from blixard.domain.rules.limits import KIB, MAX_CELL_RESULT_BYTES, MIB

MAX_FRAME_BYTES = MAX_CELL_RESULT_BYTES + MIB
CHUNK_BYTES = 4 * MIB
"""Chunk size for reading and writing files."""
TMP_ARCHIVE = "tmp.tar.gz"
"""The file in ``SOCKET_DIR`` from which a starting agent restores ``/tmp``, if it exists."""
TMP_PACK_SECONDS = 10.0
"""After this long, the remaining files of ``/tmp`` are omitted, so that the host's deadline does not lose them all."""
MAX_TMP_EXAMPLES = 3
SNAPSHOT_CHUNK_BYTES = MIB
"""A shorter chunk ends a snapshot."""
INPUT_WINDOW = 256 * KIB
"""Maximum input, in bytes, that the host sends to a program ahead of what it has consumed."""
TERMINAL_WINDOW = 256 * KIB
"""Maximum terminal output, in bytes, that the agent sends ahead of the client. The program then blocks."""
SOCKET_DIR = "/run/blixard/door"
"""The directory inside the sandbox that contains the host's socket."""
IS_OPEN, IS_CLOSED = b"1", b"0"
"""The first byte on a port connection, which indicates whether a program is listening."""
_LENGTH = struct.Struct("!I")


class ContextPython(msgspec.Struct, frozen=True):
    """The Python in which a sandbox with an image runs its contexts, or the ``problem`` that rules them out.

    ``path`` is the ``PYTHONPATH`` under which it finds Blixard's modules.
    """

    executable: str = ""
    path: str = ""
    problem: str | None = None
    is_temporary: bool = False
    """Whether another build may solve the problem."""


class StartProgram(msgspec.Struct, frozen=True, tag="start", array_like=True):
    """Start a program.

    ``interactive`` allows more input to follow. ``terminal`` is the size in rows and columns. For ``follow``, see
    ``RunCell``. Without ``leads_group``, a program on pipes is an ordinary member of its new process group.
    """

    number: int
    argv: tuple[str, ...]
    directory: str
    environment: dict[str, str]
    input: bytes
    interactive: bool = False
    terminal: tuple[int, int] | None = None
    follow: bool = False
    leads_group: bool = True


class WriteInput(msgspec.Struct, frozen=True, tag="input", array_like=True):
    """Write to a program's standard input, and close it if ``is_last`` is true."""

    number: int
    program: int
    data: bytes
    is_last: bool


class OutputRead(msgspec.Struct, frozen=True, tag="room", array_like=True):
    """Acknowledge that a client has read ``count`` bytes of terminal output."""

    number: int
    program: int
    count: int


class ResizeTerminal(msgspec.Struct, frozen=True, tag="resize", array_like=True):
    number: int
    program: int
    rows: int
    columns: int


class SendSignal(msgspec.Struct, frozen=True, tag="signal", array_like=True):
    """Send a signal to a program's process group, or interrupt a cell."""

    number: int
    program: int
    signal: int


class ReadChunk(msgspec.Struct, frozen=True, tag="read", array_like=True):
    """Read a chunk of a file. ``may_see_processes`` allows /proc, which exposes secrets in process environments."""

    number: int
    path: str
    at: int
    may_see_processes: bool = True


class WriteChunk(msgspec.Struct, frozen=True, tag="write", array_like=True):
    number: int
    path: str
    data: bytes
    at: int
    last: bool
    id: str
    files: dict[str, bytes] = {}


class ArrangeFiles(msgspec.Struct, frozen=True, tag="arrange", array_like=True):
    """See ``ArrangeFilesRequest``."""

    number: int
    directories: dict[str, int]
    unlinked: tuple[str, ...]
    links: dict[str, str]
    modes: dict[str, int]


class RemovePath(msgspec.Struct, frozen=True, tag="remove", array_like=True):
    number: int
    path: str


class ListDirectory(msgspec.Struct, frozen=True, tag="list", array_like=True):
    """List a directory. For ``after``, see ``FilesQuery``."""

    number: int
    path: str
    after: str | None = None


class CountProcesses(msgspec.Struct, frozen=True, tag="count", array_like=True):
    """Request the number of processes that the sandbox's user has started, including those that left their program."""

    number: int


class MeasureCpuTime(msgspec.Struct, frozen=True, tag="measure", array_like=True):
    """Request the total CPU time of the sandbox's processes, in seconds."""

    number: int


class MeasureDeleted(msgspec.Struct, frozen=True, tag="deleted", array_like=True):
    """Request the disk usage that the host cannot see: unlinked files that are still open, and unfinished uploads.

    Stalled uploads are discarded if the result would exceed ``free``.
    """

    number: int
    free: int = 0


class DiscardUpload(msgspec.Struct, frozen=True, tag="discard", array_like=True):
    number: int
    path: str
    id: str


class RunCell(msgspec.Struct, frozen=True, tag="cell", array_like=True):
    """Run code in the interpreter of ``context``, starting one if necessary.

    If ``follow`` is true, the client is waiting for output, so the agent may briefly delay its reply to send both
    together.
    """

    number: int
    context: str
    code: str
    follow: bool = False


class EndContext(msgspec.Struct, frozen=True, tag="context", array_like=True):
    """Stop an interpreter. With ``now``, kill it without letting it close its files."""

    number: int
    context: str
    now: bool


class ConnectPort(msgspec.Struct, frozen=True, tag="port", array_like=True):
    """Connect a sandbox port to the Unix socket ``path``, on which the host is listening."""

    number: int
    port: int
    path: str


class PackFiles(msgspec.Struct, frozen=True, tag="pack", array_like=True):
    """Request the next chunk of a snapshot. ``max_bytes`` limits the size of its files."""

    number: int
    is_first: bool
    max_bytes: int


class PackTmp(PackFiles, frozen=True, tag="pack_tmp", array_like=True):
    """Request the next chunk of an archive of ``/tmp``. It omits the files that are unreadable or do not fit."""


class ReportTmp(msgspec.Struct, frozen=True, tag="report_tmp", array_like=True):
    """Request the ``TmpReport`` of the latest archive."""

    number: int


class UnpackFiles(msgspec.Struct, frozen=True, tag="unpack", array_like=True):
    number: int
    path: str
    max_bytes: int


class Reconfigure(msgspec.Struct, frozen=True, tag="reconfigure", array_like=True):
    """Update the agent and interpreters of a restored VM. With ``reseed``, it is a copy of another sandbox."""

    number: int
    environment: dict[str, str]
    reseed: bool


class StopAll(msgspec.Struct, frozen=True, tag="finish", array_like=True):
    """Stop the agent and all programs, which have ``grace`` seconds to exit after SIGTERM."""

    number: int
    grace: float
    keeps_agent: bool = False
    """Whether the agent continues to serve commands."""


AgentCommand = (
    StartProgram
    | WriteInput
    | OutputRead
    | ResizeTerminal
    | SendSignal
    | ReadChunk
    | WriteChunk
    | DiscardUpload
    | ArrangeFiles
    | RemovePath
    | ListDirectory
    | MeasureCpuTime
    | CountProcesses
    | MeasureDeleted
    | RunCell
    | EndContext
    | ConnectPort
    | PackFiles
    | PackTmp
    | ReportTmp
    | UnpackFiles
    | Reconfigure
    | StopAll
)


class AgentReply(msgspec.Struct, frozen=True, tag="answer", array_like=True):
    """The reply to a command: either a MessagePack ``value`` or an error message in ``problem``.

    ``is_full`` means that the disk is full. ``field`` names the invalid field of the client's request.
    """

    number: int
    value: bytes = b"\xc0"
    problem: str | None = None
    is_full: bool = False
    field: str | None = None
    is_missing: bool = False


class Output(msgspec.Struct, frozen=True, tag="output", array_like=True):
    program: int
    stream: int
    data: bytes


class CellOutput(msgspec.Struct, frozen=True, tag="said", array_like=True):
    """Reports a value that a cell displayed, or the error that it raised."""

    program: int
    event: Shown | CellError


class InputConsumed(msgspec.Struct, frozen=True, tag="taken", array_like=True):
    """Reports that a program has read ``count`` bytes of its input."""

    program: int
    count: int


class ProgramEnded(msgspec.Struct, frozen=True, tag="ended", array_like=True):
    """Reports the exit of a program or cell, after all its output.

    ``is_output_open``: background processes still hold its pipes; ``OutputClosed`` follows when they close them.
    """

    program: int
    exit_code: int
    is_output_open: bool = False


class OutputClosed(msgspec.Struct, frozen=True, tag="closed", array_like=True):
    program: int


class ContextEnded(msgspec.Struct, frozen=True, tag="gone", array_like=True):
    """Reports the exit of a context's interpreter, which also ends its running cell."""

    context: str
    exit_code: int


AgentMessage = AgentReply | Output | CellOutput | InputConsumed | ProgramEnded | OutputClosed | ContextEnded


class TmpReport(msgspec.Struct, array_like=True):
    """How many entries of ``/tmp`` an archive has and omits. ``examples`` are the paths of the first omitted ones."""

    packed: int = 0
    omitted: int = 0
    examples: list[str] = []


class FileChunk(msgspec.Struct, frozen=True, array_like=True):
    data: bytes
    size: int
    mode: int | None = None


class DirectoryEntry(msgspec.Struct, frozen=True, array_like=True):
    name: str
    kind: str
    size: int
    changed_at: dt.datetime
    data: bytes | None = None
    mode: int | None = None
    target: str | None = None
    is_lossy: bool = False


decode_command = msgspec.msgpack.Decoder(AgentCommand).decode
decode_agent_message = msgspec.msgpack.Decoder(AgentMessage).decode
decode_interpreter_message = msgspec.msgpack.Decoder(CellOutput | ProgramEnded).decode
"""Decodes the messages that an interpreter sends to the agent."""
encode = msgspec.msgpack.Encoder().encode


def encode_frame(message: msgspec.Struct) -> bytes:
    data = encode(message)
    return _LENGTH.pack(len(data)) + data


def decode_length(head: bytes) -> int:
    """Decode a frame's four-byte length prefix. Raise ``ValueError`` if it exceeds ``MAX_FRAME_BYTES``."""
    length: int = _LENGTH.unpack(head)[0]
    if length > MAX_FRAME_BYTES:
        raise ValueError(f"message too large: {length} bytes")
    return length


def take_messages(received: bytearray) -> Iterator[bytes]:
    """Remove and yield the complete messages in ``received``. Raise ``ValueError`` for an oversized one."""
    while len(received) >= 4 and len(received) >= 4 + (length := decode_length(bytes(received[:4]))):
        message = bytes(memoryview(received)[4 : 4 + length])
        del received[: 4 + length]
        yield message
