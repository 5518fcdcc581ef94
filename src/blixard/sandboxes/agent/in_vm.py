"""The sandbox agent in a virtual machine, where it runs as root and survives a pause."""

from __future__ import annotations

import contextlib
import os
import random
import site
import socket
import time
from pathlib import Path

import msgspec

from blixard.domain.job_io.report_line import REPORT_VARIABLE
from blixard.execution.backends.sandbox import kernel
from blixard.execution.guest.runner import DAEMON_GROUP
from blixard.sandboxes.agent import keeper, messages
from blixard.sandboxes.agent.child import get_environment

CONNECT_INTERVAL = 0.02
CPU_SAMPLES = 5


def keep(arguments: str) -> None:
    """Serve one connection of the host after another.

    ``arguments`` is JSON: a ``ContextPython``, the bind mounts, and the path of pip.
    """
    fields, mounts, pip = msgspec.json.decode(arguments)
    python = None if fields is None else messages.ContextPython(**fields)
    random.seed()
    del os.environ[REPORT_VARIABLE]
    site.setquit()  # The guest's Python starts without `site`.
    site.sethelper()
    if pip is not None:
        _provide_pip(Path(pip))
    for target, source, may_hide in mounts:
        with contextlib.suppress(OSError):  # The image has a file there.
            Path(target).mkdir(parents=True, exist_ok=True)
            if may_hide or not any(Path(target).iterdir()):
                kernel.mount(source, target, None, kernel.MS_BIND)
    keeper.prepare_environment(python)
    keeper.run_startup_script()
    GuestSandboxAgent(_connect(), python).serve_forever()


def _provide_pip(pip: Path) -> None:
    """Make the host's pip, a wheel or a package, available as a module and as a command."""
    for name in ("pip", "pip3"):
        script = pip.parent / "bin" / name
        script.parent.mkdir(exist_ok=True)
        script.write_text('#!/bin/sh\nexec python3 -m pip "$@"\n')
        script.chmod(0o755)
    for name, path in (("PATH", pip.parent / "bin"), ("PYTHONPATH", pip.parent if pip.is_dir() else pip)):
        os.environ[name] = ":".join(filter(None, (os.environ.get(name), str(path))))
    os.environ.update(PIP_BREAK_SYSTEM_PACKAGES="1", PIP_ROOT_USER_ACTION="ignore")


def _connect() -> socket.socket:
    """Wait for the host's socket. The VM is saved during this wait, and programs block once their pipes are full."""
    host = socket.socket(socket.AF_UNIX)
    while host.connect_ex(f"{messages.SOCKET_DIR}/socket"):
        time.sleep(CONNECT_INTERVAL)
    return host


class GuestSandboxAgent(keeper.SandboxAgent):
    def serve_forever(self) -> None:
        """Serve until ``StopAll``. The host detaches by sending EOF, and then reads the remaining messages."""
        self._handlers = {
            **self._handlers,
            messages.MeasureCpuTime: _measure_cpu_time,
            messages.Reconfigure: self._reconfigure,
        }
        while True:
            self.serve()
            if self._host not in self._selector.get_map():
                return
            self._send(b"")
            self._selector.unregister(self._host)
            self._host.close()
            self._host, self._is_done = _connect(), False

    def _reconfigure(self, command: messages.Reconfigure) -> None:
        os.environ.update(command.environment)
        get_environment.cache_clear()
        self._contexts.reconfigure(command)

    def _execute(self, command: messages.AgentCommand) -> messages.AgentReply:
        reply = super()._execute(command)
        is_upload = isinstance(command, messages.WriteChunk) and command.last
        if is_upload or isinstance(command, messages.UnpackFiles | messages.ArrangeFiles | messages.RemovePath):
            os.sync()  # A killed VM loses its page cache.
        return reply


def _measure_cpu_time(command: messages.MeasureCpuTime) -> float:
    """Return the CPU time of the sandbox's programs, without that of the guest's kernel and agents."""
    del command
    # If the host preempts the VM between two readings, the guest charges the delay to this process in only one of them.
    # An idle sandbox would then look busy. That error only lowers a sample, so the highest one is the most accurate.
    return max(_sample_cpu_time() for _ in range(CPU_SAMPLES))


def _sample_cpu_time() -> float:
    total_microseconds = int(Path(DAEMON_GROUP, "cpu.stat").read_bytes().split()[1])
    return total_microseconds / 1e6 - time.process_time()
