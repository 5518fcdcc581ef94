"""Messages and routes for persistent sandboxes, which the code also calls boxes."""

from __future__ import annotations

import datetime as dt
import enum
import shlex
from typing import Annotated

import msgspec

from blixard.domain.grants import Grants, InputFile
from blixard.domain.image import Image
from blixard.domain.job_limits import Limit, Share
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_FILES_PER_REQUEST, MAX_TIMEOUT_SECONDS, WireInt
from blixard.domain.spec import DEFAULT_QUEUE
from blixard.domain.values.json_view import JsonView
from blixard.errors import InvalidRequest
from blixard.protocol.images import NamedImage
from blixard.protocol.route import NOTHING, READ_SCOPE, SUBMIT_SCOPE, Position, Route

DEFAULT_IDLE_SECONDS = 600.0
DEFAULT_KEEP_SECONDS = 7 * 24 * 3600.0
MAX_KEEP_SECONDS = 366 * 24 * 3600.0
KEEP_FOREVER = 1000 * MAX_KEEP_SECONDS
"""The ``keep`` of a sandbox that never expires. It is a period, so that every release that reads the row obeys it."""
FORKED_FILES = "0" * 64
"""The ``files`` of a fork's image. No blob has this digest, because a fork's files are copied directly."""
WARNING_SECONDS = 24 * 3600.0
"""How long before a paused sandbox's files are deleted a warning event is emitted."""


class SandboxState(enum.StrEnum):
    PENDING = "pending"
    """Waiting to be scheduled, or for its image."""
    RUNNING = "running"
    PAUSED = "paused"
    """Its programs have been terminated and its files are kept. The next call resumes it."""
    ENDED = "ended"
    """Its files have been permanently deleted."""


class CreateSandboxRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Create a persistent sandbox. The caller chooses ``id``, which makes the request idempotent.

    Fields named after job options have the same meaning. ``files`` are the initial files in the working directory, and
    ``inputs`` are initial files from blobs. The sandbox pauses after ``idle_timeout`` seconds without activity and is
    then kept for ``keep`` seconds. A ``temporary`` sandbox is deleted, not paused, when the process that created it
    exits.

    ``pause_after`` is a deadline: the sandbox pauses that many seconds after a client last started a program, sent
    input, or used a file or port, even if programs are busy. With ``auto_resume``, connecting to a port resumes it.
    ``work_mount`` is an absolute path at which the working directory is mounted too.
    """

    id: str
    name: str | None = None
    isolation: Isolation = Isolation.STANDARD
    files: dict[str, bytes] = {}
    inputs: tuple[InputFile, ...] = ()
    environment: dict[str, str] = {}
    grants: Grants = Grants()
    memory_mb: WireInt | None = None
    cpus: float | None = None
    image: Image | str | None = None
    secrets: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    tags: tuple[str, ...] = ()
    limits: tuple[Limit, ...] = ()
    share: Share | None = None
    queue: str = DEFAULT_QUEUE
    idle_timeout: float = DEFAULT_IDLE_SECONDS
    keep: float = DEFAULT_KEEP_SECONDS
    temporary: bool = False
    work_mount: str | None = None
    pause_after: float | None = None
    auto_resume: bool = False


class SnapshotSandboxRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Store a sandbox's image and the files of its working and home directories under the name ``image``."""

    image: str


class ForkSandboxRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Create a sandbox with another's options and files. The fields have the same meaning as for a new sandbox."""

    id: str
    name: str | None = None
    temporary: bool = False

    def to_create_request(self, source: CreateSandboxRequest) -> CreateSandboxRequest:
        """Return the fork's options. A temporary fork expires, because its client may fail to delete it."""
        keep = DEFAULT_KEEP_SECONDS if self.temporary and source.keep == KEEP_FOREVER else source.keep
        return msgspec.structs.replace(source, inputs=(), keep=keep, **msgspec.structs.asdict(self))


def check_supported(isolation: Isolation) -> None:
    """Raise ``InvalidRequest`` for an isolation level that persistent sandboxes do not support."""
    if isolation is Isolation.MINIMAL:
        raise InvalidRequest(
            f"persistent sandboxes support only standard and maximum isolation, not {isolation}",
            field="isolation",
            hint="omit the option; only jobs support minimal isolation",
        )


class PauseQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Without ``keep_memory``, even a sandbox with maximum isolation keeps only its files."""

    keep_memory: bool = True


class SandboxView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The status of a persistent sandbox.

    ``reason`` explains its state and what happens next. ``programs`` is the number of running programs.
    ``pauses_at`` is the deadline that ``pause_after`` sets, and ``timed_out`` means that it paused the sandbox.
    ``worker`` is the worker that last ran it, unless the server's host does, and ``checkpoint_at`` is when that worker
    last uploaded its files. ``is_stranded`` means that it needs that worker, which is lost, or a rollback.
    ``tmp_loss`` describes the files in ``/tmp`` that its last run could not keep. ``may_hold_secrets`` means that it
    has had a secret, so that a read-only token cannot read its files.
    """

    id: str
    name: str | None
    state: SandboxState
    reason: str
    isolation: Isolation
    grants: Grants
    created_at: dt.datetime
    used_at: dt.datetime
    expires_at: dt.datetime | None
    idle_timeout: float
    programs: int
    secrets: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    tags: tuple[str, ...] = ()
    memory_mb: int | None = None
    cpus: float | None = None
    limits: tuple[Limit, ...] = ()
    share: Share | None = None
    queue: str = DEFAULT_QUEUE
    image: Image | None = None
    pause_after: float | None = None
    pauses_at: dt.datetime | None = None
    timed_out: bool = False
    auto_resume: bool = False
    worker: str | None = None
    checkpoint_at: dt.datetime | None = None
    is_stranded: bool = False
    tmp_loss: str | None = None
    may_hold_secrets: bool = False

    def expires_soon(self, now: dt.datetime) -> bool:
        """Return whether the sandbox's files will be deleted within a day unless it is used."""
        return self.expires_at is not None and (self.expires_at - now).total_seconds() < WARNING_SECONDS


class SandboxesQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Optional filters for listing sandboxes. Each ``label`` is ``NAME=VALUE`` or ``NAME``, and all must match."""

    state: tuple[SandboxState, ...] = ()
    label: tuple[str, ...] = ()
    tag: str | None = None


class ExtendSandboxRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Reset a sandbox's timeouts without resuming it. Fields that are set replace the current values.

    Changing ``grants`` or ``secrets`` pauses a running sandbox and takes effect when it resumes. ``drop_revoked``
    removes the grants that the namespace no longer has, and the image if its build needs one.
    """

    keep: float | None = None
    idle_timeout: float | None = None
    grants: Grants | None = None
    secrets: tuple[str, ...] | None = None
    drop_revoked: bool = False
    pause_after: float | None = None


class ResumeQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """With ``rollback``, a sandbox whose latest files are on a lost worker resumes from its last checkpoint."""

    rollback: bool = False


class ProgramState(enum.StrEnum):
    RUNNING = "running"
    ENDED = "ended"
    LOST = "lost"
    """Terminated because the sandbox was paused, was deleted or crashed."""


Timeout = Annotated[float, msgspec.Meta(gt=0, le=MAX_TIMEOUT_SECONDS)]
"""A timeout in seconds."""
Cells = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
"""A number of terminal rows or columns."""


class TerminalSize(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    rows: Cells = 24
    columns: Cells = 80


class StartProgramRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Run ``argv`` without a shell in ``directory``, which is relative to the working directory.

    The caller chooses ``id``, which makes the request idempotent. The server responds when the program exits, or after
    ``wait`` seconds. The program is terminated after ``timeout`` seconds.

    ``input`` is the complete standard input, unless ``interactive`` allows more to be sent later. With ``terminal``,
    the program gets a pseudo-terminal of that size, which is hung up if its output goes unread for a minute.

    With ``linger``, a program that has exited still counts as running while its background processes keep its output
    open, for up to that many seconds but at most half of its remaining ``timeout``.
    """

    id: str
    argv: tuple[str, ...]
    directory: str = "."
    environment: dict[str, str] = {}
    input: bytes = b""
    interactive: bool = False
    terminal: TerminalSize | None = None
    timeout: Timeout | None = None
    wait: float = 0.0
    linger: Timeout | None = None


class ProgramView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The status of a program in a sandbox.

    ``exit_code`` is 128+N if it was killed by signal N, and ``problem`` explains why it was terminated.
    ``missing_bytes`` is the amount of discarded output. For a cell, ``code`` is the start of its source.
    ``directory`` and ``environment`` are set only in listings, for the running commands of E2B's clients, and only if
    the caller has the ``submit`` scope.
    """

    id: str
    argv: tuple[str, ...]
    state: ProgramState
    exit_code: int | None
    timed_out: bool
    problem: str | None
    missing_bytes: int
    started_at: dt.datetime
    code: str | None = None
    ended_at: dt.datetime | None = None
    directory: str | None = None
    environment: dict[str, str] | None = None

    @property
    def title(self) -> str:
        """The start of the command line, or of a cell's code."""
        is_cell = len(self.argv) == 2 and self.argv[0] == "cell"
        text = self.argv[1] if is_cell else shlex.join(self.argv)
        return text.strip().partition("\n")[0][:300]


class OutputPart(msgspec.Struct, frozen=True, array_like=True):
    """A chunk of output. ``stream`` is 1 for stdout, 2 for stderr, and 3 for a cell's events as JSON lines."""

    stream: int
    data: bytes


class ProgramOutput(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A page of program output. Continue reading at ``next``.

    ``is_last`` is true if the program has exited and no output remains.
    """

    program: ProgramView
    parts: list[OutputPart]
    next: int
    is_last: bool

    @property
    def text(self) -> str:
        """The combined output, decoded as text."""
        return b"".join(part.data for part in self.parts).decode(errors="replace")


class OutputQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Read output from position ``after``, waiting up to ``wait`` seconds for more or for the program to exit."""

    after: Position = 0
    wait: float = 0.0


class ProgramSignalRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Send a signal, given by number, to the program's process group."""

    signal: Annotated[int, msgspec.Meta(ge=1, le=64)] = 15


class GiveInputRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Write to a program's standard input. ``is_last`` closes it.

    ``at`` is the offset of ``data`` in all input sent through this route, which makes the request idempotent. If it is
    omitted, the data is appended.
    """

    data: bytes = b""
    at: Position | None = None
    is_last: bool = False


class GivenInput(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``taken`` is the number of bytes that were accepted. Resend the rest."""

    taken: int


class PathQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A path in the sandbox, absolute or relative to the working directory. ``at`` is the offset to read from."""

    path: str = "."
    at: Position = 0


class FilePart(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A chunk of a file. ``size`` is the size of the whole file, and ``mode`` has its permission bits."""

    data: bytes
    size: int
    mode: int | None = None


class FilesQuery(PathQuery, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """List a directory.

    By default, all entries are returned without content. With ``after``, the response holds as many entries following
    that name as fit, including the content of small files. An empty ``after`` starts at the first entry.
    """

    after: str | None = None


class WriteFileRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Write a chunk of a file at offset ``at``. The file appears atomically with the ``last`` chunk.

    ``id`` distinguishes concurrent uploads. ``files`` maps paths to the content of small files to write in the same
    request. An empty chunk at offset 0 that is not the last one cancels the upload.
    """

    id: str
    path: str
    data: bytes
    at: Position = 0
    last: bool = True
    files: dict[str, bytes] = {}


class FileView(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """A directory entry.

    ``kind`` is ``file``, ``directory``, ``link`` or ``other``. ``data`` is the content of a small file, if requested.
    ``mode`` has the permission bits, and ``target`` is the text of a link. ``is_lossy`` means that the name or that
    text is not UTF-8, and has U+FFFD in place of the invalid bytes.
    """

    name: str
    kind: str
    size: int
    changed_at: dt.datetime
    data: bytes | None = None
    mode: int | None = None
    target: str | None = None
    is_lossy: bool = False


Mode = Annotated[int, msgspec.Meta(ge=0, le=0o1777)]
"""Permission bits, including a directory's sticky bit."""
_ONE_REQUEST = msgspec.Meta(max_length=MAX_FILES_PER_REQUEST)


class ArrangeFilesRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Change a sandbox's paths, in the order of the fields.

    ``directories`` are made writable, or created with the given mode in place of a link. Those paths in ``unlinked``
    that are links are removed. ``links`` maps paths to the texts of new links, which replace files and links.
    ``modes`` sets permission bits.
    """

    directories: Annotated[dict[str, Mode], _ONE_REQUEST] = {}
    unlinked: Annotated[tuple[str, ...], _ONE_REQUEST] = ()
    links: Annotated[dict[str, str], _ONE_REQUEST] = {}
    modes: Annotated[dict[str, Mode], _ONE_REQUEST] = {}


CREATE_SANDBOX = Route(
    name="create_sandbox",
    summary="Create a persistent sandbox",
    method="POST",
    path="/sandboxes",
    request=CreateSandboxRequest,
    reply=SandboxView,
    scopes=SUBMIT_SCOPE,
    status=201,
    example={
        "id": "box_01jd8k2m3n4p5q6r7s8t9vwxyz",
        "name": "report",
        "files": {"sales.csv": "MSwyCg=="},
        "idle_timeout": 600,
    },
)
SANDBOXES = Route(
    name="sandboxes",
    summary="List sandboxes, newest first",
    method="GET",
    path="/sandboxes",
    request=NOTHING,
    reply=list[SandboxView],
    scopes=READ_SCOPE,
    query=SandboxesQuery,
)
SANDBOX = Route(
    name="sandbox",
    summary="Get a sandbox by id or name, with the reason for its state",
    method="GET",
    path="/sandboxes/{sandbox}",
    request=NOTHING,
    reply=SandboxView,
    scopes=READ_SCOPE,
)
DELETE_SANDBOX = Route(
    name="end_sandbox",
    summary="Permanently delete a sandbox and its files",
    method="DELETE",
    path="/sandboxes/{sandbox}",
    request=NOTHING,
    reply=SandboxView,
    scopes=SUBMIT_SCOPE,
)
PAUSE_SANDBOX = Route(
    name="pause_sandbox",
    summary="Pause a sandbox: keep its files, and with maximum isolation also its programs",
    method="POST",
    path="/sandboxes/{sandbox}/pause",
    request=NOTHING,
    query=PauseQuery,
    reply=SandboxView,
    scopes=SUBMIT_SCOPE,
)
RESUME_SANDBOX = Route(
    name="resume_sandbox",
    summary="Resume a paused sandbox; other calls also resume it automatically",
    method="POST",
    path="/sandboxes/{sandbox}/resume",
    request=NOTHING,
    reply=SandboxView,
    scopes=SUBMIT_SCOPE,
    query=ResumeQuery,
)
EXTEND_SANDBOX = Route(
    name="extend_sandbox",
    summary="Extend a sandbox's retention or idle timeout",
    method="POST",
    path="/sandboxes/{sandbox}/extend",
    request=ExtendSandboxRequest,
    reply=SandboxView,
    scopes=SUBMIT_SCOPE,
    example={"keep": 2_592_000},
)
SNAPSHOT_SANDBOX = Route(
    name="snapshot_sandbox",
    summary="Store a sandbox's image and files as a named image",
    method="POST",
    path="/sandboxes/{sandbox}/snapshot",
    request=SnapshotSandboxRequest,
    reply=NamedImage,
    scopes=SUBMIT_SCOPE,
    example={"image": "prepared"},
)
FORK_SANDBOX = Route(
    name="fork_sandbox",
    summary="Create a copy of a sandbox with the same options and files",
    method="POST",
    path="/sandboxes/{sandbox}/fork",
    request=ForkSandboxRequest,
    reply=SandboxView,
    scopes=SUBMIT_SCOPE,
    status=201,
    example={"id": "box_01jd8k2m3n4p5q6r7s8t9vwxy2", "name": "experiment"},
)
START_PROGRAM = Route(
    name="start_program",
    summary="Run a program in a sandbox",
    method="POST",
    path="/sandboxes/{sandbox}/programs",
    request=StartProgramRequest,
    reply=ProgramOutput,
    scopes=SUBMIT_SCOPE,
    status=201,
    example={"id": "program_1", "argv": ["wc", "-l", "sales.csv"], "wait": 30},
    audit_writes=False,
)
PROGRAMS = Route(
    name="programs",
    summary="List a sandbox's most recent programs",
    method="GET",
    path="/sandboxes/{sandbox}/programs",
    request=NOTHING,
    reply=list[ProgramView],
    scopes=READ_SCOPE,
)
PROGRAM = Route(
    name="program_output",
    summary="Read a program's output and exit status",
    method="GET",
    path="/sandboxes/{sandbox}/programs/{program}",
    request=NOTHING,
    reply=ProgramOutput,
    scopes=READ_SCOPE,
    query=OutputQuery,
)
SIGNAL_PROGRAM = Route(
    name="signal_program",
    summary="Send a signal to a program in a sandbox",
    method="POST",
    path="/sandboxes/{sandbox}/programs/{program}/signal",
    request=ProgramSignalRequest,
    reply=ProgramView,
    scopes=SUBMIT_SCOPE,
    example={"signal": 15},
    audit_writes=False,
)
WRITE_INPUT = Route(
    name="give_input",
    summary="Write to a program's terminal or standard input",
    method="POST",
    path="/sandboxes/{sandbox}/programs/{program}/input",
    request=GiveInputRequest,
    reply=GivenInput,
    scopes=SUBMIT_SCOPE,
    example={"data": "MSArIDEK"},
    audit_writes=False,
)
RESIZE_TERMINAL = Route(
    name="resize_terminal",
    summary="Resize a program's terminal",
    method="POST",
    path="/sandboxes/{sandbox}/programs/{program}/size",
    request=TerminalSize,
    reply=NOTHING,
    scopes=SUBMIT_SCOPE,
    status=204,
    example={"rows": 24, "columns": 80},
    audit_writes=False,
)
READ_SANDBOX_FILE = Route(
    name="read_sandbox_file",
    summary="Read a chunk of a file in a sandbox",
    method="GET",
    path="/sandboxes/{sandbox}/file",
    request=NOTHING,
    reply=FilePart,
    has_msgpack=True,
    scopes=READ_SCOPE,
    query=PathQuery,
)
WRITE_SANDBOX_FILE = Route(
    name="write_sandbox_file",
    summary="Write a file in a sandbox",
    method="PUT",
    path="/sandboxes/{sandbox}/file",
    request=WriteFileRequest,
    has_msgpack=True,
    reply=NOTHING,
    scopes=SUBMIT_SCOPE,
    status=204,
    example={"id": "file_1", "path": "notes.txt", "data": "aGVsbG8K"},
    audit_writes=False,
)
ARRANGE_SANDBOX_FILES = Route(
    name="arrange_sandbox_files",
    summary="Create directories and links in a sandbox, and set modes",
    method="POST",
    path="/sandboxes/{sandbox}/tree",
    request=ArrangeFilesRequest,
    reply=NOTHING,
    scopes=SUBMIT_SCOPE,
    status=204,
    example={"directories": {"bin": 493}, "links": {"latest": "bin"}},
    audit_writes=False,
)
REMOVE_SANDBOX_FILE = Route(
    name="remove_sandbox_file",
    summary="Delete a file or directory tree in a sandbox",
    method="DELETE",
    path="/sandboxes/{sandbox}/file",
    request=NOTHING,
    reply=NOTHING,
    scopes=SUBMIT_SCOPE,
    query=PathQuery,
    status=204,
    audit_writes=False,
)
LIST_SANDBOX_FILES = Route(
    name="sandbox_files",
    summary="List a directory in a sandbox",
    method="GET",
    path="/sandboxes/{sandbox}/files",
    request=NOTHING,
    reply=list[FileView],
    scopes=READ_SCOPE,
    query=FilesQuery,
)
SANDBOX_ROUTES = (
    CREATE_SANDBOX,
    SANDBOXES,
    SANDBOX,
    DELETE_SANDBOX,
    PAUSE_SANDBOX,
    RESUME_SANDBOX,
    EXTEND_SANDBOX,
    SNAPSHOT_SANDBOX,
    FORK_SANDBOX,
    START_PROGRAM,
    PROGRAMS,
    PROGRAM,
    SIGNAL_PROGRAM,
    WRITE_INPUT,
    RESIZE_TERMINAL,
    READ_SANDBOX_FILE,
    WRITE_SANDBOX_FILE,
    ARRANGE_SANDBOX_FILES,
    REMOVE_SANDBOX_FILE,
    LIST_SANDBOX_FILES,
)
