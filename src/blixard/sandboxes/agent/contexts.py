"""Agent-side contexts: Python interpreters forked from the sandbox agent, each running one cell at a time."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import selectors
import signal
import socket
from collections.abc import Callable

import msgspec

from blixard.execution.backends import linux
from blixard.sandboxes.agent import messages
from blixard.sandboxes.agent.child import READ_BYTES, drain_pipe
from blixard.sandboxes.agent.interpreter import run_interpreter

SEND_SECONDS = 10.0
"""Timeout for sending a cell to an idle interpreter."""


class _Interpreter:
    def __init__(self, pid: int, connection: socket.socket, pipes: dict[int, int]) -> None:
        self.pid = pid
        self.connection = connection
        self.pipes = pipes
        """Keyed by stream number."""
        self.received = bytearray()
        self.cell = 0
        """Number of the latest cell. All output is attributed to it, even after it has finished."""
        self.is_busy = False
        self.is_interrupted = False

    def interrupt(self) -> None:
        """Interrupt the cell. A cell that has not started would miss the signal, so send a message as well."""
        if not self.is_interrupted:
            self.is_interrupted = True
            with contextlib.suppress(OSError):  # The interpreter has exited.
                self.connection.sendall(messages.encode_frame(messages.SendSignal(0, self.cell, signal.SIGINT)))
        self.signal(signal.SIGINT)

    def signal(self, value: int) -> None:
        """Send a signal to the interpreter's process group."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, value)

    def request_exit(self) -> None:
        """Ask the interpreter to exit cleanly, so that it closes its files. Interrupt any running cell."""
        with contextlib.suppress(OSError):
            self.connection.shutdown(socket.SHUT_WR)
        if self.is_busy:
            self.signal(signal.SIGINT)


class InterpreterContexts:
    """Starts one interpreter per context and reports output, displayed values and exits to ``tell``."""

    def __init__(
        self,
        selector: selectors.BaseSelector,
        notify: Callable[[messages.AgentMessage], None],
        python: messages.ContextPython | None = None,
    ) -> None:
        self._python = python
        self._selector = selector
        self._notify = notify
        self._interpreters: dict[str, _Interpreter] = {}

    def __bool__(self) -> bool:
        return bool(self._interpreters)

    def run(self, command: messages.RunCell) -> None:
        interpreter = self._interpreters.get(command.context) or self._start(command.context)
        interpreter.cell, interpreter.is_busy, interpreter.is_interrupted = command.number, True, False
        try:
            interpreter.connection.sendall(messages.encode_frame(command))
        except OSError:  # The interpreter has exited or is hung.
            interpreter.signal(signal.SIGKILL)

    def end(self, command: messages.EndContext) -> None:
        interpreter = self._interpreters.get(command.context)
        if interpreter is None:
            return
        if command.now:
            interpreter.signal(signal.SIGKILL)
        else:
            interpreter.request_exit()

    def request_exit(self) -> None:
        for interpreter in self._interpreters.values():
            interpreter.request_exit()

    def reconfigure(self, command: messages.Reconfigure) -> None:
        for interpreter in self._interpreters.values():
            with contextlib.suppress(OSError):  # The interpreter has exited.
                interpreter.connection.sendall(messages.encode_frame(command))

    def signal(self, cell: int, value: int) -> None:
        """Kill the cell's interpreter for SIGKILL, and interrupt the cell for any other signal."""
        for interpreter in self._interpreters.values():
            if interpreter.is_busy and interpreter.cell == cell:
                if value == signal.SIGKILL:
                    interpreter.signal(value)
                else:
                    interpreter.interrupt()

    def _start(self, context: str) -> _Interpreter:
        if self._python is not None and self._python.problem:
            raise ValueError(f"cannot run Python code in this sandbox: {self._python.problem}")
        ours, theirs = socket.socketpair()
        pipes = {stream: os.pipe() for stream in (1, 2)}
        try:
            pid = os.fork()
        except OSError as error:  # the sandbox has reached its process limit
            ours.close()
            theirs.close()
            for fd in itertools.chain(*pipes.values()):
                os.close(fd)
            raise ValueError(f"cannot start a new interpreter: {error.strerror}") from error
        if pid == 0:
            run_interpreter(theirs.fileno(), pipes[1][1], pipes[2][1], self._python)
        theirs.close()
        for _, writing in pipes.values():
            os.close(writing)
        ours.settimeout(SEND_SECONDS)
        interpreter = _Interpreter(pid, ours, {stream: reading for stream, (reading, _) in pipes.items()})
        self._interpreters[context] = interpreter
        self._selector.register(ours, selectors.EVENT_READ, lambda: self._receive(interpreter))
        for stream, pipe in interpreter.pipes.items():
            os.set_blocking(pipe, False)
            self._selector.register(pipe, selectors.EVENT_READ, lambda stream=stream: self._read(interpreter, stream))
        pidfd = linux.pidfd_open(pid)
        self._selector.register(pidfd, selectors.EVENT_READ, lambda: self._end(context, pidfd))
        return interpreter

    def _read(self, interpreter: _Interpreter, stream: int) -> bool:
        """Forward available output. Return whether more may be available."""
        try:
            data = os.read(interpreter.pipes[stream], READ_BYTES)
        except BlockingIOError:
            return False
        if data:
            self._notify(messages.Output(interpreter.cell, stream, data))
            return True
        pipe = interpreter.pipes.pop(stream)
        self._selector.unregister(pipe)
        os.close(pipe)
        return False

    def _read_all(self, interpreter: _Interpreter) -> None:
        for stream in list(interpreter.pipes):
            drain_pipe(functools.partial(self._read, interpreter, stream))

    def _receive(self, interpreter: _Interpreter) -> bool:
        """Read messages from an interpreter. Return whether more may be available.

        User code can write to the same socket, so an invalid message kills the interpreter.
        """
        try:
            data = interpreter.connection.recv(1 << 20)
            interpreter.received += data
            for message in messages.take_messages(interpreter.received):
                self._forward(interpreter, messages.decode_interpreter_message(message))
        except BlockingIOError:
            return False
        except (OSError, ValueError, msgspec.DecodeError):
            interpreter.signal(signal.SIGKILL)
            data = b""
        if not data:
            self._selector.unregister(interpreter.connection)
        return bool(data)

    def _forward(self, interpreter: _Interpreter, message: messages.CellOutput | messages.ProgramEnded) -> None:
        """Forward a message to the host, after any output that preceded it."""
        self._read_all(interpreter)
        if not interpreter.is_busy:
            return
        if isinstance(message, messages.CellOutput):
            self._notify(messages.CellOutput(interpreter.cell, message.event))
        else:
            interpreter.is_busy = False
            self._notify(messages.ProgramEnded(interpreter.cell, message.exit_code))

    def _end(self, context: str, pidfd: int) -> None:
        interpreter = self._interpreters.pop(context)
        self._selector.unregister(pidfd)
        os.close(pidfd)
        interpreter.connection.settimeout(0)
        while interpreter.connection in self._selector.get_map() and self._receive(interpreter):
            pass
        self._read_all(interpreter)
        for pipe in interpreter.pipes.values():
            self._selector.unregister(pipe)
            os.close(pipe)
        if interpreter.connection in self._selector.get_map():
            self._selector.unregister(interpreter.connection)
        interpreter.connection.close()
        code = os.waitstatus_to_exitcode(os.waitpid(interpreter.pid, 0)[1])
        self._notify(messages.ContextEnded(context, code if code >= 0 else 128 - code))
