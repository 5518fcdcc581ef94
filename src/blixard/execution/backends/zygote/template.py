"""The template: the process that forks a supervisor's jobs. It receives only file descriptors and PIDs, never job data.

After a fork, parent and child copy every page that they touch. The template and the job's process therefore run as
little Python as possible, and the supervisor builds the sandbox.
"""

from __future__ import annotations

import _socket
import contextlib
import functools
import gc
import os
import signal
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from typing import NoReturn

from blixard.execution.backends.sandbox import kernel, namespaces
from blixard.execution.backends.sandbox.plan import TEMPORARY, WORK, decode_plan
from blixard.execution.backends.zygote.messages import IMAGE_ENTRY, PYTHON_ENTRY, Launch, decode_launch
from blixard.execution.backends.zygote.supervisor import (
    BROKEN_EXIT_CODE,
    CHANNEL_DESCRIPTOR,
    FAILURE_DESCRIPTOR,
    dup_above_reserved,
    exit_with_error,
    start_job,
)
from blixard.system.packet_socket import create_socket_pair

_NUMBER = struct.Struct("i")
"""A request is a PID to reap or, negated, the number of file descriptors for a fork. A negative reply is an errno."""
_JOB = struct.Struct("ii")
"""The size of a job's launch, and the number of its namespaces."""
_ANCILLARY = socket.CMSG_SPACE(16 * _NUMBER.size)
# The kernel assigns the lowest free numbers to received file descriptors, so they arrive where they belong.
_PID_NAMESPACE, _JOB_SOCKET, _FIRST_CGROUP = 3, 4, 5
_LAUNCH, _ROOT, _FIRST_NAMESPACE = 5, 6, 7
_Serve = dict[str, Callable[[Launch], int]]
"""Runs the inherited executor, for each ``Launch.entry`` that can use it."""


class TemplateLost(Exception):
    """Raised if the template has been killed."""


class Template:
    """The supervisor's handle to its template. Create it before reading any job data."""

    def __init__(self, moved_library: tuple[str, str] | None) -> None:
        self.socket, child_end = create_socket_pair()
        supervisor = os.getpid()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                kernel.die_with_parent(signal.SIGKILL, supervisor)
                if moved_library is not None:
                    namespaces.relocate_library(*moved_library)
                _serve(dup_above_reserved(child_end.fileno()))
            finally:
                os._exit(BROKEN_EXIT_CODE)
        child_end.close()

    def request_fork(self, pid_namespace: int, sock: int, cgroups: Sequence[int]) -> None:
        """Ask for a process that waits for its job on ``sock``. ``read_reply`` returns its PID."""
        descriptors = [pid_namespace, sock, *cgroups]
        with contextlib.suppress(ConnectionError):  # ``read_reply`` reports it
            socket.send_fds(self.socket, [_NUMBER.pack(-len(descriptors))], descriptors)

    def reap(self, pid: int) -> int:
        """Wait for a process and return its wait status. Until then, its PID cannot be reused."""
        with contextlib.suppress(ConnectionError):  # ``read_reply`` reports it
            self.socket.send(_NUMBER.pack(pid))
        return self.read_reply()

    def read_reply(self) -> int:
        """Return the reply to the last request. Raises ``TemplateLost``, or ``OSError`` if a fork failed."""
        try:
            number: int = _NUMBER.unpack(self.socket.recv(_NUMBER.size))[0]
        except (ConnectionError, struct.error):
            raise TemplateLost from None
        if number < 0:
            raise OSError(-number, f"fork: {os.strerror(-number)}")
        return number


def send_job(sock: socket.socket, streams: Sequence[int], launch: int, root: int, spaces: Sequence[int]) -> None:
    """Send a waiting process its file descriptors 0 to 4, its launch, and the root and namespaces of its sandbox."""
    socket.send_fds(sock, [_JOB.pack(os.fstat(launch).st_size, len(spaces))], [*streams, launch, root, *spaces])


def _serve(descriptor: int) -> None:
    # A job unblocks these once it can handle them. SIGCHLD would make the kernel restart a fork.
    signal.pthread_sigmask(signal.SIG_BLOCK, {namespaces.KILL_NOW, *namespaces.FORWARDED, signal.SIGCHLD})
    signal.set_wakeup_fd(-1)
    kernel.close_all_except({descriptor})
    for _ in range(_PID_NAMESPACE):
        os.open(os.devnull, os.O_RDWR)
    sock = _socket.socket(fileno=descriptor)
    serve = _prepare_executor(descriptor)
    gc.freeze()
    while request := sock.recvmsg(_NUMBER.size, _ANCILLARY)[0]:
        (number,) = _NUMBER.unpack(request)
        reply = os.waitpid(number, 0)[1] if number > 0 else _fork(sock, _PID_NAMESPACE - number, serve)
        sock.send(_NUMBER.pack(reply))


def _prepare_executor(any_socket: int) -> _Serve:
    """Construct the single-use executor that every fork inherits, unless this zygote runs only commands."""
    main = sys.modules.get(PYTHON_ENTRY.partition(":")[0])
    if main is None:
        return {}
    channel = socket.socket(fileno=os.dup2(any_socket, CHANNEL_DESCRIPTOR))
    serve = main.PythonExecutor(channel, Launch(working_directory=WORK, environment={})).serve
    os.close(CHANNEL_DESCRIPTOR)
    image = sys.modules[IMAGE_ENTRY.partition(":")[0]]
    return {PYTHON_ENTRY: serve, IMAGE_ENTRY: functools.partial(image.start, channel, prepared=serve)}


def _fork(sock: _socket.socket, end: int, serve: _Serve) -> int:
    """Fork a job's process, which takes the file descriptors below ``end``. Return its PID or a negated errno."""
    try:
        kernel.enter_namespace(_PID_NAMESPACE, kernel.CLONE_NEWPID)
        pid = os.fork()
    except OSError as error:
        pid = -(error.errno or 1)
    if pid == 0:
        _become_job(sock, end, serve)
    os.closerange(_PID_NAMESPACE, end)
    return pid


def _become_job(sock: _socket.socket, end: int, serve: _Serve) -> NoReturn:
    os.dup2(_JOB_SOCKET, sock.fileno(), inheritable=False)  # also closes the template's socket
    proc = kernel.open_proc()
    sock.sendmsg([b"p"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, _NUMBER.pack(proc))])
    os.close(proc)
    problem = None
    try:
        for cgroup in range(_FIRST_CGROUP, end):
            os.write(cgroup, b"0")
    except OSError as error:  # reported once there is a job
        problem = f"cannot join the job's cgroup: {error.strerror}"
    os.closerange(0, end)
    size, count = _JOB.unpack(sock.recvmsg(_JOB.size, _ANCILLARY)[0])
    sock.close()
    if problem is not None:
        exit_with_error(namespaces.SandboxFailed(problem))
    try:
        launch = decode_launch(os.pread(_LAUNCH, size, 0))
        assert launch.plan is not None
        _enter_sandbox(_FIRST_NAMESPACE + count)
        namespaces.confine(decode_plan(launch.plan))
    except OSError as error:
        exit_with_error(namespaces.SandboxFailed(namespaces.format_setup_error(error)))
    except Exception as error:  # noqa: BLE001 -- reported to the supervisor
        exit_with_error(error)
    is_usual = launch.single_use and launch.environment.get("TMPDIR") == TEMPORARY
    start_job(launch, serve.get(launch.entry) if is_usual else None)


def _enter_sandbox(end: int) -> None:
    for namespace in range(_FIRST_NAMESPACE, end):
        kernel.enter_namespace(namespace, 0)
    # Entering a mount namespace leads to its topmost root, which is not the sandbox's if the worker is in a chroot.
    os.fchdir(_ROOT)
    os.chroot(".")
    os.closerange(_LAUNCH, end)
    for descriptor in (CHANNEL_DESCRIPTOR, FAILURE_DESCRIPTOR):
        os.set_inheritable(descriptor, False)
