"""Messages between the worker, the zygote and job supervisors."""

from __future__ import annotations

import enum
import os

import msgspec

from blixard.execution.backends.processors import ALL, CpuLimit
from blixard.execution.backends.sandbox.plan import ImagePython

PRIVATE = ("work", "home", "tmp")
PYTHON_ENTRY = "blixard.execution.backends.executor.main:serve"
IMAGE_ENTRY = "blixard.execution.backends.executor.image:start"


class Role(enum.StrEnum):
    """The purpose of a file descriptor that is sent with a request."""

    CONTROL = "control"
    """The supervisor's end of its socket to the worker."""
    LAUNCH = "launch"
    """A memfd that contains the runner's ``Launch``."""
    CHANNEL = "channel"
    """The runner's socket (file descriptor 3), which carries calls in, and output and results out."""
    STDIN = "stdin"
    STDOUT = "stdout"
    STDERR = "stderr"
    OUTPUT = "output"
    """A socket over which a sandbox sends its working directory. Internal to the supervisor."""


class InputPlacement(msgspec.Struct, frozen=True, array_like=True):
    """An input to put in place: copy ``source`` to ``path`` (relative to the working directory), or symlink it."""

    source: str
    path: str
    is_link: bool = False


class Placeholder(msgspec.Struct, frozen=True, array_like=True):
    """A file or directory that must exist in a user's directory for the job. A file gets ``source``'s content."""

    path: str
    is_directory: bool = False
    source: str | None = None
    is_optional: bool = False
    """If true, the job runs without it when the name is taken or it cannot be created."""
    top: str | None = None
    """The real path of the granted directory; symlinks out of it are not followed. None if there is no sandbox."""


class CodeLocation(msgspec.Struct, frozen=True, array_like=True):
    """A process's private copy, in ``directory``, of the unpacked bundle ``source``."""

    source: str
    directory: str

    @property
    def copy(self) -> str:
        return os.path.join(self.directory, "code")


class MemoryRule(msgspec.Struct, frozen=True, array_like=True):
    """How a supervisor applies a memory limit to the memory that its job really uses."""

    limit_mb: int
    limits_processes: bool
    """Whether to kill a process that exceeds the limit by itself. False if RLIMIT_DATA already prevents that."""
    limits_total: bool = True
    """Whether the limit also applies to the sum of the job's processes and private files."""
    processes: int | None = None
    """The number of processes and threads at which the job gets a warning."""
    outlives_processes: bool = False


class Launch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How to start one runner. Paths are host paths, except ``working_directory``, which is as the job sees it.

    If ``argv`` is set, that program is executed. Otherwise the fork calls ``entry`` (``module:function``) with the
    channel and this object.

    ``directory`` is the job's private directory. The supervisor creates it with the subdirectories in ``private``, and
    deletes it after all of the job's processes have exited. Without ``directory``, ``private`` holds paths inside a
    reusable executor's sandbox. ``plan`` is a MessagePack-encoded ``SandboxPlan``, which the process applies first.
    """

    directory: str | None = None
    private: tuple[str, ...] = PRIVATE
    working_directory: str
    environment: dict[str, str]
    argv: tuple[str, ...] = ()
    entry: str = PYTHON_ENTRY
    python: ImagePython | None = None
    """The Python that ``IMAGE_ENTRY`` starts."""
    single_use: bool = True
    forks: bool = False
    """Whether a reusable executor runs each call in a fork of itself."""
    keeps: bool = False
    """Whether a reusable executor also survives output files, daemon threads and files that are open for reading."""
    inputs: tuple[InputPlacement, ...] = ()
    home_links: dict[str, str] = {}
    """Symlinks (path to target) that the job's process creates in its home directory."""
    placeholders: tuple[Placeholder, ...] = ()
    """Files and directories that the supervisor creates in the job's granted working directory and later removes."""
    code: CodeLocation | None = None
    """The process's private copy of the bundle. If None, it uses the bundle directly."""
    plan: bytes | None = None
    memory_mb: int | None = None
    """Limit on the private memory that each of the job's processes may reserve."""
    memory_rule: MemoryRule | None = None
    output: str | None = None
    """Where the supervisor moves the output directory after the job, unless it is empty.

    An unsandboxed reusable executor moves each call's output to this path plus a dash and the call number.
    """
    keeps_work_files: bool = False
    """See ``Execution.keeps_work_files``."""
    listens: bool = False
    """Whether the sandbox has listening sockets to send to the worker."""
    cgroups: tuple[str, ...] | None = None
    """The sandbox's cgroups, if a reusable sandbox supervisor runs it. If None, the runner gets its own supervisor."""
    reuses_supervisor: bool = True
    """False for persistent sandboxes: there can be many, and each idle supervisor keeps four processes."""
    libraries: tuple[str, ...] = ()
    """Libraries to preload before the job's process is forked. Requires a sandbox supervisor."""
    awaits_libraries: bool = True
    """Whether to wait for the preload. If False, jobs import the libraries themselves until it is done."""
    shared_root: bytes = b""
    """The worker's MessagePack-encoded ``SharedRoot``, on which a plan with a layout is based."""
    layout: bytes | None = None
    """See ``SandboxPlan.layout``."""
    network: bool = False
    """Whether the plan grants the host's network."""
    processors: CpuLimit = ALL

    @property
    def own_work(self) -> str | None:
        """The host path of the job's private working directory, which holds its output. None if it is in a sandbox."""
        return None if self.directory is None else os.path.join(self.directory, self.private[0])


class Outside(msgspec.Struct, frozen=True, array_like=True):
    """The part of a request that the zygote reads to choose or start a sandbox supervisor.

    It contains none of the job's data.
    """

    cgroups: tuple[str, ...]
    libraries: tuple[str, ...] = ()
    shared_root: bytes = b""
    network: bool = False
    """Whether the job is granted the host's network."""
    awaits_libraries: bool = True


class SpawnRequest(msgspec.Struct, frozen=True, array_like=True):
    """Worker to zygote: fork a runner. ``roles`` gives the purpose of each attached file descriptor, in order.

    The zygote does not read the ``Launch``, because later jobs inherit its memory.
    """

    roles: tuple[Role, ...]
    outside: Outside | None = None
    has_placeholders: bool = False
    """Whether the launch has placeholders, which its supervisor needs time to remove at shutdown."""


class Starting(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker: the job's code may run from now on. Without this message, the job never started."""


class Listening(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker: carries the sandbox's listening sockets, in the order of its plan."""


class Exited(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker: the job's process and all of its children have exited.

    ``code`` is ``-n`` for signal ``n``. ``problem`` explains why the output files could not be saved.
    """

    code: int
    left_files: bool = False
    problem: str | None = None


class DiskFull(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker, before ``Exited``: the job has left its private directories full."""


class Forgotten(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker, before ``Exited``: files of the job that are not kept."""

    names: tuple[str, ...]


class Unfinished(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker, before ``Exited``: a message that lists a command's leftover processes, now killed."""

    line: str


class MemoryExceeded(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor to worker: the job broke its ``MemoryRule``. ``line`` is a message for the job's log."""

    line: str
    has_killed: bool = False


class SpawnFailed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Supervisor or zygote to worker: the job could not start, and none of its code has run.

    ``is_fault_of_job`` means that its program or input is unusable.
    """

    error_type: str
    message: str
    is_fault_of_job: bool = False
    exit_code: int | None = None


ControlMessage = Starting | Listening | Forgotten | Unfinished | MemoryExceeded | DiskFull | Exited | SpawnFailed

OPEN_TO_JOB = 0o666
"""Mode of a job's anonymous pipes. A root worker's job runs as another user but may reopen /dev/stdin and so on."""

TERMINATE = b"t"
"""Worker to supervisor: send SIGTERM to the job's process group."""
KILL = b"k"
"""Worker to supervisor: send SIGKILL to all of the job's processes."""
FREE, FREE_WITH_NETWORK = b"f", b"n"
"""Sandbox supervisor to zygote: the job is cleaned up, and another can run, without or with network access."""
LOADED = b"l"
"""Branch to zygote: the libraries are loaded and requests are accepted. Followed by its memory usage in bytes."""
LOCK, LOCK_FOR_SANDBOXES = b"lock", b"sandboxes"
"""Worker to zygote, first message, with the session lock's file descriptor, if any.

``LOCK_FOR_SANDBOXES`` is sent if all jobs run in sandboxes.
"""
RECEIVED = b"received"
"""The zygote has the descriptors of the oldest request. Sent only if ``LOSES_SOCKETS_IN_TRANSIT``."""
READY = b"ready"
"""Zygote to worker, sent once: ready for requests."""

encode = msgspec.msgpack.encode
decode_request = msgspec.msgpack.Decoder(SpawnRequest).decode
decode_launch = msgspec.msgpack.Decoder(Launch).decode
decode_failure = msgspec.msgpack.Decoder(SpawnFailed).decode
decode_control = msgspec.msgpack.Decoder(ControlMessage).decode
