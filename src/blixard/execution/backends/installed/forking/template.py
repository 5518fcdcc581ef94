"""The loop of a template, which forks on the worker's request and supervises its forks."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import sys
import threading
import warnings

from blixard.execution.backends.executor.shutdown import flush_native, run_exit_handlers
from blixard.execution.backends.fork_safety import list_descriptors
from blixard.execution.backends.installed.forking.app_state import AppState, disconnect, wait_for_exporters
from blixard.execution.backends.installed.forking.orphans import mark_descendants, reap_orphans
from blixard.execution.backends.installed.messages import FORK, STOP, TEMPLATE_TAG
from blixard.execution.backends.packets import PacketReader, close_all, send_packet
from blixard.execution.backends.sandbox.kernel import die_with_parent
from blixard.execution.backends.zygote.kernel import become_subreaper
from blixard.execution.backends.zygote.memory import freeze_memory
from blixard.execution.backends.zygote.messages import ControlMessage, Exited, SpawnFailed, encode


class Template:
    """Turns this process into a template. It uses each fork's control socket as a ``Supervisor`` would."""

    def __init__(self, channel: socket.socket, state: AppState) -> None:
        self._channel = channel
        self._state = state
        self._pid = os.getpid()
        self._reader = PacketReader(channel)
        self._controls: dict[int, int] = {}
        """The control socket of each fork, by PID."""
        self._has_forked = False
        self._changed_file: str | None = None
        self._inherited = list_descriptors()
        self._signals, self._wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._app_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
        self._app_mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        self._poller = select.poll()
        self._poller.register(channel, select.POLLIN)
        self._poller.register(self._signals, select.POLLIN)

    def serve(self) -> None:
        """Handle the worker's requests. Returns only in a fork, where the channel is then that fork's own."""
        become_subreaper()
        _flush_output()
        freeze_memory()
        send_packet(self._channel, TEMPLATE_TAG)
        while True:
            ready = dict(self._poller.poll())
            for pid, control in self._controls.items():
                if control in ready:  # The worker has sent its only command, or has exited.
                    os.kill(pid, signal.SIGKILL)
                    self._poller.unregister(control)
            if self._signals in ready:
                os.read(self._signals, select.PIPE_BUF)
                self._reap()
            if self._channel.fileno() in ready and self._handle_request():
                return

    def exit_fork(self) -> None:
        """Exit without freeing all objects, which would copy their pages. Return if a file may depend on that."""
        run_exit_handlers()
        opened = list_descriptors().items() - self._inherited.items()
        if not any(target.startswith("/") and target != os.devnull for _, target in opened):
            _flush_output()
            os._exit(0)

    def _handle_request(self) -> bool:
        """Return True in a new fork. Closing a request's descriptors without a reply declines it."""
        packet, descriptors = self._reader.receive() or (STOP, [])
        if packet == STOP:
            os._exit(0)  # The app's exit handlers run in the forks.
        if packet != FORK or self._is_outdated():
            close_all(descriptors)
            return False
        control, channel, output = descriptors
        self._has_forked = True
        exported = self._list_export_connections(descriptors)
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about the exporters' threads
                pid = os.fork()
        except OSError as error:
            _report_end(control, SpawnFailed("ForkFailed", f"fork: {error.strerror}"))
        else:
            if pid == 0:
                self._enter_fork(channel, output, exported)
                return True
            self._controls[pid] = control
            self._poller.register(control, select.POLLIN)
        close_all([channel, output])
        return False

    def _is_outdated(self) -> bool:
        # The first request is always served, so that a file that keeps changing cannot stall all workflows.
        if self._has_forked and self._changed_file is None:
            self._changed_file = self._state.record.find_changed_file()
            if self._changed_file is not None:
                os.write(2, os.fsencode(f"{self._changed_file} changed; importing the app again for workflows\n"))
        return self._changed_file is not None

    def _list_export_connections(self, request: list[int]) -> set[int]:
        """Return the sockets opened since the import. Only an exporter's thread can have done that."""
        if threading.active_count() == 1:
            return set()
        wait_for_exporters()
        sockets = {number for number, target in list_descriptors().items() if target.startswith("socket:")}
        return sockets - {*self._inherited, *self._controls.values(), *request}

    def _enter_fork(self, channel: int, output: int, exported: set[int]) -> None:
        """Detach from the template. The control socket stays open, so the worker sees no EOF while this fork lives."""
        die_with_parent(signal.SIGKILL, self._pid)
        os.setsid()
        mark_descendants()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, self._app_handler or signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._app_mask)
        os.dup2(channel, self._channel.fileno(), inheritable=False)
        os.dup2(output, 1)
        os.dup2(output, 2)
        for connection in exported:
            disconnect(connection)
        close_all([channel, output, self._signals, self._wakeup, *self._controls.values()])
        self._state.reseed()
        self._state.reschedule_rotations()

    def _reap(self) -> None:
        """Report the forks that have exited, after killing the processes that they left."""
        codes = {}
        for pid in self._controls:
            exited, status = os.waitpid(pid, os.WNOHANG)
            if exited:
                codes[pid] = os.waitstatus_to_exitcode(status)
        reap_orphans(running=self._controls.keys() - codes.keys(), exited=codes.keys())
        for pid, code in codes.items():
            control = self._controls.pop(pid)
            with contextlib.suppress(KeyError):  # The fork was killed.
                self._poller.unregister(control)
            _report_end(control, Exited(code))


def _report_end(control: int, message: ControlMessage) -> None:
    with contextlib.suppress(OSError):  # The worker has exited.
        os.write(control, encode(message))
    os.close(control)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        if stream is not None:
            with contextlib.suppress(Exception):  # The app may have installed any object.
                stream.flush()
    flush_native()
