"""Runs a sandbox's programs as child processes of its agent, with pipes or a pseudo-terminal."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import math
import os
import selectors
import shutil
import signal
import struct
import subprocess
import tempfile
import termios
from collections.abc import Callable

from blixard.execution.backends import linux
from blixard.sandboxes.agent.messages import (
    TERMINAL_WINDOW,
    AgentMessage,
    InputConsumed,
    Output,
    OutputClosed,
    ProgramEnded,
    StartProgram,
    WriteInput,
)

READ_BYTES = 64 * 1024
MAX_UNREAD_BYTES = 1 << 20
"""The maximum capacity of a pipe. Draining stops there, because a program's children may write indefinitely."""
END_OF_INPUT = b"\x04"
"""Ctrl-D, which signals EOF on a terminal."""


def drain_pipe(read: Callable[[], bool]) -> None:
    """Drain a pipe. ``read`` reads up to ``READ_BYTES`` and returns whether more may be available."""
    remaining = MAX_UNREAD_BYTES
    while remaining > 0 and read():
        remaining -= READ_BYTES


def raise_oom_score(pid: int) -> None:
    """Make the OOM killer prefer this process over the sandbox agent."""
    file = os.open(f"/proc/{pid}/oom_score_adj", os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(file, b"1000")
    finally:
        os.close(file)


class Child:
    """A child process whose output and exit are reported to ``tell``. ``ended`` is called just before the latter."""

    def __init__(
        self,
        command: StartProgram,
        selector: selectors.BaseSelector,
        notify: Callable[[AgentMessage], None],
        exit_callback: Callable[[], object],
    ) -> None:
        if not command.argv:
            raise ValueError("the command is empty")
        if not os.path.isdir(command.directory):
            raise FileNotFoundError(f"no such directory in the sandbox: {command.directory!r}")
        self._number = command.number
        self._selector = selector
        self._notify = notify
        self._exit_callback = exit_callback
        self._has_terminal = command.terminal is not None
        self._window = TERMINAL_WINDOW if self._has_terminal else math.inf
        """Remaining flow-control window, in bytes.

        A program on a terminal blocks once it is exhausted. Pipes are always read; the host drops excess output.
        """
        self._pending_input = bytearray()
        self._is_input_closed = False
        self._has_exited = False
        self._leader = None if command.leads_group or self._has_terminal else _create_group()
        """The leader of the program's process group, unless that is the program itself."""
        try:
            if command.terminal is not None:
                self._pid, self._input, self._outputs = _start_with_pty(command, command.terminal)
            else:
                self._pid, self._input, self._outputs = _start_with_pipes(command, self._leader or 0)
        except BaseException:
            self._reap_leader()
            raise
        with contextlib.suppress(OSError):  # The process has already exited.
            raise_oom_score(self._pid)
        for stream, pipe in self._outputs.items():
            os.set_blocking(pipe, False)
            self._listen(stream)
        self._pidfd = linux.pidfd_open(self._pid)
        selector.register(self._pidfd, selectors.EVENT_READ, self._on_exit)
        if self._input is not None:
            os.set_blocking(self._input, False)
            self._pending_input += command.input
            self._feed()

    # -- output ------------------------------------------------------------------------------------------------------

    def _listen(self, stream: int) -> None:
        self._selector.register(self._outputs[stream], selectors.EVENT_READ, lambda: self._read(stream))

    def _read(self, stream: int) -> bool:
        """Forward available output. Return whether more may be available."""
        pipe = self._outputs[stream]
        try:
            data = os.read(pipe, int(min(self._window, READ_BYTES)))
        except BlockingIOError:
            return False
        except OSError:  # EIO: no process has the terminal open any more
            data = b""
        if not data:
            self._selector.unregister(pipe)
            del self._outputs[stream]
            os.close(pipe)
            if self._has_exited and not self._outputs:
                self._notify(OutputClosed(self._number))
            return False
        self._notify(Output(self._number, stream, data))
        self._window -= len(data)
        if self._window <= 0:
            self._selector.unregister(pipe)
        return self._window > 0

    def grant_window(self, count: float) -> None:
        """Extend the terminal's output window by ``count`` bytes."""
        was_full, self._window = self._window <= 0, self._window + count
        if was_full and self._window > 0 and self._outputs:
            self._listen(1)

    def _on_exit(self) -> None:
        """Forward the remaining output, then report the exit. The program's children may keep writing to the pipes."""
        self._selector.unregister(self._pidfd)
        os.close(self._pidfd)
        self.grant_window(math.inf)
        for stream in list(self._outputs):
            drain_pipe(functools.partial(self._read, stream))
        self._close_input()
        code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        self._reap_leader()
        self._exit_callback()
        self._has_exited = True
        self._notify(ProgramEnded(self._number, code if code >= 0 else 128 - code, bool(self._outputs)))

    def _reap_leader(self) -> None:
        if self._leader is not None:
            os.waitpid(self._leader, 0)

    # -- input -------------------------------------------------------------------------------------------------------

    def write_input(self, command: WriteInput) -> None:
        self._pending_input += command.data
        if command.is_last and self._has_terminal:
            self._pending_input += END_OF_INPUT
        elif command.is_last:
            self._is_input_closed = True
        self._feed()

    def _feed(self) -> None:
        """Write as much input as the pipe accepts, and the rest when it becomes writable again."""
        if self._input is None:
            taken = len(self._pending_input)
        else:
            try:
                taken = os.write(self._input, self._pending_input) if self._pending_input else 0
            except BlockingIOError:
                taken = 0
            except OSError:  # the program closed its input
                taken, self._is_input_closed = len(self._pending_input), True
        del self._pending_input[:taken]
        if taken:
            self._notify(InputConsumed(self._number, taken))
        if self._input is None:
            return
        is_waiting = self._input in self._selector.get_map()
        if self._pending_input and not is_waiting:
            self._selector.register(self._input, selectors.EVENT_WRITE, self._feed)
        elif not self._pending_input and is_waiting:
            self._selector.unregister(self._input)
        if self._is_input_closed and not self._pending_input:
            self._close_input()

    def _close_input(self) -> None:
        if self._input is not None:
            if self._input in self._selector.get_map():
                self._selector.unregister(self._input)
            os.close(self._input)
            self._input = None

    # -- signals -----------------------------------------------------------------------------------------------------

    def signal(self, number: int) -> None:
        """Send a signal to the process group in which the program started, and to one that it has created."""
        for group in filter(None, (self._leader, self._pid)):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, number)

    def terminate(self) -> None:
        """Send SIGTERM, or SIGHUP on a terminal, because interactive shells ignore SIGTERM."""
        self.signal(signal.SIGHUP if self._has_terminal else signal.SIGTERM)

    def resize(self, rows: int, columns: int) -> None:
        if self._has_terminal and self._input is not None:
            _resize(self._input, rows, columns)


Started = tuple[int, int | None, dict[int, int]]
"""The PID, the write end of its input, and the read ends of its output by stream number."""


def _create_group() -> int:
    """Create a process group, and return its leader, which exits immediately.

    A leader cannot start a session, so ``setsid COMMAND`` would fork and exit with 0. The group and its id remain
    reserved until the caller reaps the leader.
    """
    leader = os.fork()
    if leader == 0:
        os._exit(0)
    os.setpgid(leader, leader)
    os.waitid(os.P_PID, leader, os.WEXITED | os.WNOWAIT)  # Otherwise, a signal to the group could stop it.
    return leader


def _start_with_pipes(command: StartProgram, group: int) -> Started:
    fds: list[int] = []  # alternating between the parent's and the child's ends
    try:
        fds += os.pipe()
        fds += os.pipe()
        fds += _open_input(command)
        pid = _spawn(command, (fds[5], fds[1], fds[3]), group)
    except BaseException:
        _close(fds[::2])
        raise
    finally:
        _close(fds[1::2])
    return pid, fds[4] if command.interactive else None, {1: fds[0], 2: fds[2]}


def _open_input(command: StartProgram) -> tuple[int, int]:
    """Return the write end of the program's input (-1 if there is none) and the read end."""
    if command.interactive:
        reading, writing = os.pipe()
        return writing, reading
    if not command.input:
        return -1, os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    with tempfile.TemporaryFile() as input_file:  # a shell and its commands share the file offset
        input_file.write(command.input)
        input_file.seek(0)
        return -1, os.dup(input_file.fileno())


def _close(fds: list[int]) -> None:
    for fd in fds:
        if fd >= 0:
            os.close(fd)


def _spawn(command: StartProgram, streams: tuple[int, int, int], group: int) -> int:
    """Start a program in its directory and in a process group. With group 0, it leads a new one.

    ``posix_spawn`` takes half as long as ``subprocess``. The signals that Python ignores are reset to their defaults.
    """
    name, here = command.argv[0], None
    if command.directory != ".":
        here = os.open(".", os.O_PATH | os.O_CLOEXEC)
    try:
        if here is not None:
            os.chdir(command.directory)
        if "PATH" in command.environment:
            name = shutil.which(name, path=command.environment["PATH"]) or name
        return os.posix_spawnp(
            name,
            command.argv,
            get_environment() | command.environment,
            file_actions=[(os.POSIX_SPAWN_DUP2, fd, number) for number, fd in enumerate(streams)],
            setpgroup=group,
            setsigdef=(signal.SIGPIPE, signal.SIGXFSZ),
        )
    finally:
        if here is not None:
            os.fchdir(here)
            os.close(here)


@functools.cache
def get_environment() -> dict[str, str]:
    return dict(os.environ)


def _start_with_pty(command: StartProgram, size: tuple[int, int]) -> Started:
    """Start the program in the foreground of a new terminal, so that it receives signals such as Ctrl-C."""
    ours, theirs = os.openpty()
    try:
        _resize(ours, *size)
        process = subprocess.Popen(
            command.argv,
            cwd=command.directory,
            env=get_environment() | command.environment,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
            preexec_fn=_set_controlling_terminal,  # noqa: PLW1509 -- the agent is single-threaded
        )
    except BaseException:
        os.close(ours)
        raise
    finally:
        os.close(theirs)
    process.returncode = 0  # the agent reaps the child itself
    return process.pid, os.dup(ours), {1: ours}


def _set_controlling_terminal() -> None:
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def _resize(terminal: int, rows: int, columns: int) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
