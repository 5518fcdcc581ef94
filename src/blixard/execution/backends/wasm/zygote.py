"""The process from which all Wasm executors are forked. It is single-threaded and loads the runtime but no modules.

It runs as ``python -P -m blixard.execution.backends.wasm.zygote CONTROL_FD FUEL PORTABLE``, and exits with its children
when the worker dies or closes the control socket.
"""

from __future__ import annotations

import os
import selectors
import signal
import socket
import sys
import traceback

from blixard.execution.backends import linux
from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.sandbox.identity import create_owner_maps, gain_capabilities
from blixard.execution.backends.wasm.engine import Imports, make_engine
from blixard.execution.backends.wasm.executor import WasmExecutor, ZygoteState, apply_limits
from blixard.execution.backends.wasm.messages import Spawn, Spawned, ZygoteNotice, decode_spawn, encode
from blixard.execution.backends.wasm.namespaces import find_namespaces
from blixard.execution.backends.zygote.memory import freeze_memory
from blixard.execution.backends.zygote.messages import Exited, SpawnFailed

MAX_PACKET_BYTES = 4096
MAX_FILES = 4
_BROKEN_EXIT_CODE = 70
_EXIT_POLL_SECONDS = 0.05


class WasmZygote:
    def __init__(self, control: socket.socket, *, fuel: bool, portable: bool) -> None:
        self._control = control
        engine = make_engine(fuel=fuel)
        self._state = ZygoteState(engine, Imports(engine), fuel, create_owner_maps(), portable)
        self._children: dict[int, tuple[int, int]] = {}  # pidfd -> (number, pid)
        self._polled: dict[int, int] = {}  # pid -> number, for children without a pidfd
        self._selector = selectors.DefaultSelector()
        self._sandbox_flags = find_namespaces()

    def serve(self) -> None:
        freeze_memory()
        self._selector.register(self._control, selectors.EVENT_READ)
        while True:
            self._reap_polled()
            for key, _ in self._selector.select(_EXIT_POLL_SECONDS if self._polled else None):
                if key.fileobj is not self._control:
                    self._reap(key.fd)
                elif not self._handle_request():
                    return

    def _handle_request(self) -> bool:
        try:
            data, files, _, _ = socket.recv_fds(self._control, MAX_PACKET_BYTES, MAX_FILES)
        except ConnectionError:
            return False
        if not data:
            return False
        try:
            self._fork(decode_spawn(data), files)
        finally:
            for file in files:
                os.close(file)
        return True

    def _fork(self, spawn: Spawn, files: list[int]) -> None:
        try:
            pid = kernel.fork(self._sandbox_flags) if spawn.sandboxed else os.fork()
        except OSError as error:
            self._send(spawn.number, SpawnFailed("NotForked", f"fork: {error.strerror}"))
            return
        if pid == 0:
            self._run_executor(spawn, files)
        try:
            pidfd = linux.pidfd_open(pid)
        except OSError:  # The kernel has no pidfds.
            self._polled[pid] = spawn.number
            self._send(spawn.number, Spawned(pid))
            return
        self._children[pidfd] = (spawn.number, pid)
        self._selector.register(pidfd, selectors.EVENT_READ)
        self._send(spawn.number, Spawned(pid), pidfd)

    def _run_executor(self, spawn: Spawn, files: list[int]) -> None:
        code = _BROKEN_EXIT_CODE
        try:
            self._selector.close()
            self._control.close()
            for pidfd in self._children:
                os.close(pidfd)
            apply_limits(spawn.limits)
            WasmExecutor(self._state, files).serve()
            code = 0
        except BrokenPipeError:
            code = 0  # the worker has closed the socket
        except BaseException:  # noqa: BLE001 -- the fork must exit without running the zygote's code
            traceback.print_exc()  # to the worker's stderr; the exit code reports the failure
        finally:
            # Skip the interpreter's shutdown, because the Wasm runtime's threads may still be running.
            os._exit(code)

    def _reap(self, pidfd: int) -> None:
        number, pid = self._children.pop(pidfd)
        self._selector.unregister(pidfd)
        os.close(pidfd)
        _, status = os.waitpid(pid, 0)
        self._send(number, Exited(os.waitstatus_to_exitcode(status)))

    def _reap_polled(self) -> None:
        for pid in list(self._polled):
            reaped, status = os.waitpid(pid, os.WNOHANG)
            if reaped:
                self._send(self._polled.pop(pid), Exited(os.waitstatus_to_exitcode(status)))

    def _send(self, number: int, event: Spawned | SpawnFailed | Exited, file: int | None = None) -> None:
        try:
            socket.send_fds(self._control, [encode(ZygoteNotice(number, event))], [] if file is None else [file])
        except ConnectionError:
            return  # the worker has exited, which the next read will detect

    def kill_children(self) -> None:
        pids = [*self._polled, *(pid for _, pid in self._children.values())]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)  # A child's PID is not reused before it is reaped.
        for pid in pids:
            os.waitpid(pid, 0)


def main(arguments: list[str]) -> int:
    # Ctrl-C reaches the whole process group, but the worker handles it.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    gain_capabilities()
    control = socket.socket(fileno=int(arguments[0]))
    control.set_inheritable(False)
    zygote = WasmZygote(control, fuel=arguments[1] == "1", portable=arguments[2] == "1")
    try:
        zygote.serve()
    finally:
        zygote.kill_children()
    return 0


if __name__ == "__main__":
    code = main(sys.argv[1:])
    os._exit(code)
