"""The runner: a fork of the agent that enters a job's sandbox and waits there to be launched.

The first runner is set up before the template is saved, because doing so in each emulated clone would be slow. Once
launched, it runs the same code as on the host.
"""

from __future__ import annotations

import contextlib
import fcntl
import importlib
import os
import random
import resource
import signal
import socket
import sys
from collections.abc import Sequence
from typing import NamedTuple, NoReturn

from blixard.domain.artifact import OUTPUT
from blixard.execution.backends.environment import replace_environment
from blixard.execution.backends.executor.image import start
from blixard.execution.backends.executor.main import serve
from blixard.execution.backends.executor.messages import FAILURE_TAG
from blixard.execution.backends.loaders import execute
from blixard.execution.backends.packets import PacketReader, send_packet
from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.sandbox.plan import (
    CODE,
    HOME,
    INSIDE_ID,
    OWN_WORK,
    TEMPORARY,
    WORK,
)
from blixard.execution.backends.zygote.messages import PYTHON_ENTRY, Launch, SpawnFailed, decode_launch, encode

CHANNEL_DESCRIPTOR = 3
BROKEN_EXIT_CODE = 70
DAEMON_ENTRY = "daemon"
DAEMON_GROUP = "/sys/fs/cgroup/daemon"
_MIN_TEMPORARY_FD = 64
_MOUNTS = (
    ("work", WORK),
    ("home", HOME),
    ("tmp", TEMPORARY),
    ("shared", "/var/tmp"),  # noqa: S108 -- private to the job
    ("memory", "/dev/shm"),  # noqa: S108 -- private to the job
    ("code", CODE),
)
"""The sandbox's directories and their mount points. They cover all world-writable paths in the guest."""
PRIVATE = tuple(name for name, _ in _MOUNTS if name != "code")


class Bind(NamedTuple):
    """A bind mount of ``source``, in the sandbox's directory, at ``path``."""

    source: str
    path: str
    writable: bool


def become_runner(
    sandbox: str, group: str, descriptors: Sequence[int], binds: Sequence[Bind], *, as_root: bool
) -> NoReturn:
    """Turn a new fork of the agent into a runner. ``descriptors`` are stdin, stdout, stderr and the channel."""
    code = BROKEN_EXIT_CODE
    try:
        _reset_signals()
        os.setsid()
        _arrange_descriptors(descriptors)
        channel = socket.socket(fileno=CHANNEL_DESCRIPTOR)
        try:
            _enter_sandbox(sandbox, group, binds, as_root=as_root)
        except OSError as error:
            _exit_with_failure(channel, SpawnFailed("RoomFailed", str(error)))
        code = _serve(channel, group)
    except BaseException:  # noqa: BLE001 -- printed, and the exit code reports the failure
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(code)


def _reset_signals() -> None:
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _arrange_descriptors(descriptors: Sequence[int]) -> None:
    high = [fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _MIN_TEMPORARY_FD) for descriptor in descriptors]
    for number, source in enumerate(high):
        os.dup2(source, number, inheritable=number < CHANNEL_DESCRIPTOR)
    kernel.close_all_except(range(CHANNEL_DESCRIPTOR + 1))


def _enter_sandbox(sandbox: str, group: str, binds: Sequence[Bind], *, as_root: bool) -> None:
    """Join the cgroup and mount the binds. Unless ``as_root``, hide all world-writable directories and drop root."""
    _write(f"{group}/cgroup.procs", "0")
    _write("/proc/self/oom_score_adj", "500")  # do not inherit the agent's OOM exemption
    kernel.unshare(kernel.CLONE_NEWNS | kernel.CLONE_NEWIPC)
    for name, path in () if as_root else _MOUNTS:
        kernel.mount(f"{sandbox}/{name}", path, None, kernel.MS_BIND)
    if any(bind.path == WORK for bind in binds):
        kernel.mount(f"{sandbox}/work", OWN_WORK, None, kernel.MS_BIND)
    for bind in binds:
        # The source was missing or unreadable when the worker sent its parent directory.
        if not os.path.lexists(bind.source):
            continue
        kernel.mount(bind.source, bind.path, None, kernel.MS_BIND)
        if not bind.writable:
            flags = kernel.MS_BIND | kernel.MS_REMOUNT | kernel.MS_RDONLY | kernel.MS_NOSUID | kernel.MS_NODEV
            kernel.mount(None, bind.path, None, flags)
        if bind.path == WORK:
            with contextlib.suppress(OSError):  # the user has a file with this name
                kernel.mount(f"{OWN_WORK}/{OUTPUT}", f"{WORK}/{OUTPUT}", None, kernel.MS_BIND)
    if not as_root:
        os.setgroups([])
        os.setresgid(INSIDE_ID, INSIDE_ID, INSIDE_ID)
        os.setresuid(INSIDE_ID, INSIDE_ID, INSIDE_ID)
        kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
        kernel.prctl(kernel.PR_SET_DUMPABLE, 1)  # otherwise root would own /proc/self
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.umask(0o022)
    os.chdir(WORK)


def _write(path: str, text: str) -> None:
    with open(path, "w", encoding="ascii") as file:
        file.write(text)


def _serve(channel: socket.socket, group: str) -> int:
    """Wait for the launch message, run the job and return its exit code. A command replaces this process."""
    received = PacketReader(channel).receive()
    if received is None:
        return 0  # the sandbox was discarded
    launch = decode_launch(received[0])
    if launch.entry == DAEMON_ENTRY:
        return _start_daemon(channel, launch, group)
    if launch.argv:
        for number in (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT):  # exec would inherit Python's settings
            signal.signal(number, signal.SIG_DFL)
        _exit_with_failure(channel, execute(launch.argv, launch.environment))
    if launch.entry != PYTHON_ENTRY:
        from blixard.execution.guest.wasm_job import run_wasm  # an image may lack the Wasm runtime

        return run_wasm(channel)
    random.seed()  # otherwise all clones would share the template's state
    if launch.python is None:
        return serve(channel, launch)
    if not os.path.exists(launch.python.executable):
        message = "the packages were built for a different Python version than the default VM image uses"
        _exit_with_failure(channel, SpawnFailed("NotSupportedHere", message, is_fault_of_job=True))
    return start(channel, launch)


def _start_daemon(channel: socket.socket, launch: Launch, group: str) -> int:
    """Call the function ``argv[0]`` in a process that has the job's limits, but outlives it and the host's link."""
    os.mkdir(DAEMON_GROUP)
    for name in ("memory.max", "pids.max", "cpu.max"):
        with open(f"{group}/{name}", encoding="ascii") as file:
            _write(f"{DAEMON_GROUP}/{name}", file.read())
    _write("/proc/sys/vm/panic_on_oom", "0")  # Losing one process is better than losing them all.
    _write("/proc/self/oom_score_adj", "0")
    _write(f"{DAEMON_GROUP}/cgroup.procs", "0")
    if os.fork() == 0:
        channel.close()
        console = os.open("/dev/console", os.O_RDWR | os.O_NOCTTY)
        for number in range(CHANNEL_DESCRIPTOR):
            os.dup2(console, number)
        replace_environment(launch.environment)
        module, _, function = launch.argv[0].partition(":")
        getattr(importlib.import_module(module), function)(*launch.argv[1:])
    return 0


def _exit_with_failure(channel: socket.socket, failure: SpawnFailed) -> NoReturn:
    send_packet(channel, FAILURE_TAG + encode(failure))
    os._exit(failure.exit_code or BROKEN_EXIT_CODE)
