"""Start a zygote early, so that it loads in parallel with its worker.

For commands the zygote is a fork of the worker, because exec replaces the process's memory. For Python jobs it is a new
interpreter, because they must not see the worker's memory.
"""

from __future__ import annotations

import importlib
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from typing import NoReturn, Protocol

import msgspec

from blixard.execution.backends import linux
from blixard.launch import module_command
from blixard.system.packet_socket import create_socket_pair
from blixard.system.processes import IS_FORK_SAFE

_INHERITED_VARIABLES = ("LD_LIBRARY_PATH",)
"""The only environment variables that a zygote inherits from the worker. Some interpreters need them to start."""


class Process(Protocol):
    """The part of ``subprocess.Popen`` that a client needs."""

    pid: int

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit and return its exit code. Raises ``subprocess.TimeoutExpired``."""
        ...

    def kill(self) -> None: ...


class StartedZygote(msgspec.Struct, frozen=True):
    """A running zygote and the worker's end of its socket. If ``is_for_commands``, it must run only commands."""

    process: Process
    control: socket.socket
    is_for_commands: bool = False


_EARLY: list[StartedZygote] = []
"""Holds the early-started zygote until a backend takes it."""


def prestart_zygote(*, is_for_commands: bool) -> None:
    """Start the zygote that the next ``take_prestarted_zygote`` returns. Raises ``OSError``.

    With ``is_for_commands``, this process must be single-threaded.
    """
    _EARLY.append(_fork() if is_for_commands else launch_zygote())


def take_prestarted_zygote() -> StartedZygote | None:
    return _EARLY.pop() if _EARLY else None


def discard_prestarted_zygote() -> None:
    """Kill the early-started zygote if no backend has taken it."""
    if (zygote := take_prestarted_zygote()) is not None:
        zygote.process.kill()
        zygote.process.wait()
        zygote.control.close()


def launch_zygote(preloaded: Sequence[str] = (), *, only_commands: bool = False) -> StartedZygote:
    """Start a zygote in a new interpreter, with the extra ``preloaded`` modules. Raises ``OSError``."""
    entry = "launch_commands" if only_commands or not IS_FORK_SAFE else "launch"
    # -I ignores PYTHONPATH and similar variables.
    command = module_command(f"blixard.execution.backends.zygote.{entry}", "-I", "-X", "utf8")
    control, child_end = create_socket_pair()
    with child_end:
        process = subprocess.Popen(
            [*command, str(child_end.fileno()), str(os.getpid()), *preloaded],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=[child_end.fileno()],
            env=_build_environment(),
            cwd="/",
        )
    return StartedZygote(process, control)


def _build_environment() -> dict[str, str]:
    return {"PATH": os.defpath, "LANG": "C.UTF-8"} | {
        name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ
    }


def _fork() -> StartedZygote:
    # Import before the fork, because the worker needs most of the same modules.
    importlib.import_module("blixard.execution.backends.zygote.server")
    control, child_end = create_socket_pair()
    worker = os.getpid()
    pid = os.fork()
    if pid == 0:
        control.close()
        _serve_commands(child_end, worker)
    child_end.close()
    return StartedZygote(_Fork(pid), control, is_for_commands=True)


def _serve_commands(sock: socket.socket, worker: int) -> NoReturn:
    try:
        devnull = os.open(os.devnull, os.O_RDWR)
        os.dup2(devnull, 0)
        os.dup2(devnull, 1)
        os.close(devnull)
        os.chdir("/")
        environment = _build_environment()
        os.environ.clear()
        os.environ.update(environment)
        from blixard.execution.backends.zygote.server import serve_commands

        serve_commands(sock, worker)
    except BaseException:  # noqa: BLE001 -- the fork must exit without running the worker's code
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(1)


class _Fork:
    """A ``Process`` adapter for a forked zygote."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._watch = linux.pidfd_open(pid)

    def wait(self, timeout: float | None = None) -> int:
        poller = select.poll()
        poller.register(self._watch, select.POLLIN)
        if not poller.poll(None if timeout is None else timeout * 1000):
            raise subprocess.TimeoutExpired("zygote", timeout or 0.0)
        os.close(self._watch)
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])

    def kill(self) -> None:
        linux.pidfd_send_signal(self._watch, signal.SIGKILL)
