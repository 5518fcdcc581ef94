"""Relays the connections of a job whose VM has no network interface.

The agent listens on the guest's loopback interface, and the host connects to the allowed destinations.
"""

from __future__ import annotations

import contextlib
import os
import socket
from typing import Any, Protocol  # Any is used for decoded JSON.

from blixard.execution.backends.sandbox.kernel import listen_locally
from blixard.execution.guest.channels import ChannelAgent, ChannelInput, ChannelOutput
from blixard.execution.guest.protocol import CHUNK_BYTES, KILL, WINDOW, DataStream, FrameKind
from blixard.execution.guest.root import HOSTS

_EXIT_EVENT = {"event": "exited", "code": 0}


class ConnectingAgent(ChannelAgent, Protocol):
    """The part of the agent that connections use."""

    listeners: Listeners | None


class Listeners:
    """Listens while its channel is open. Connections wait in the backlog until the host requests the next one."""

    def __init__(self, agent: ConnectingAgent, number: int, request: dict[str, Any]) -> None:
        self._agent = agent
        self._number = number
        self._next: RelayedConnection | None = None
        self._sockets = listen_locally([(address, port) for address, port in request["places"]])
        self._names = f"# allowed hosts\n{request['names']}".encode()
        with open(HOSTS, "ab") as file:
            file.write(self._names)
        agent.listeners = self
        agent.send_event(number, {"event": "started"})

    def handle_frame(self, kind: int, body: bytes) -> None:
        if kind == FrameKind.SIGNAL and WINDOW.unpack(body)[0] == KILL:
            self.abandon()
            self._agent.send_event(self._number, _EXIT_EVENT)
            self._agent.close_channel(self._number)

    def advance(self) -> None:
        """Do nothing: connections are accepted only when the host requests them."""

    def abandon(self) -> None:
        """Close the listening sockets and restore /etc/hosts."""
        self.serve(None)
        for listener in self._sockets:
            listener.close()
        self._sockets.clear()
        # Keep the lines that root has added in a persistent sandbox.
        with contextlib.suppress(OSError), open(HOSTS, "r+b") as file:
            before, _, after = file.read().rpartition(self._names)
            file.seek(0)
            file.truncate(file.write(before + after))
        self._agent.listeners = None

    def serve(self, connection: RelayedConnection | None) -> None:
        """Hand the job's next connection to this channel, or stop accepting if it is None."""
        for listener in self._sockets:
            if self._next is None and connection is not None:
                self._agent.listen(listener.fileno(), self._accept)
            elif self._next is not None and connection is None:
                self._agent.unlisten(listener.fileno())
        self._next = connection

    def _accept(self, descriptor: int) -> None:
        index = [listener.fileno() for listener in self._sockets].index(descriptor)
        connection = self._next
        with contextlib.suppress(BlockingIOError):  # the job aborted the connection
            accepted, _ = self._sockets[index].accept()
            self.serve(None)
            assert connection is not None
            connection.start(accepted, index)


class RelayedConnection:
    """One relayed connection. The first byte sent to the host is the index of the listener that accepted it."""

    def __init__(self, agent: ConnectingAgent, number: int) -> None:
        self._agent = agent
        self._number = number
        self._output = ChannelOutput(agent, number)
        self._socket: socket.socket | None = None
        self._input: _SocketInput | None = None
        self._is_readable = False
        """Whether the job's side is still open for reading."""
        self._is_listening = False
        self._eof_sent = False
        self._start_accepting()

    def _start_accepting(self) -> None:
        if self._agent.listeners is None:
            raise OSError("no listeners are open")
        self._agent.listeners.serve(self)

    def _stop_accepting(self) -> None:
        if self._agent.listeners is not None:
            self._agent.listeners.serve(None)

    def start(self, accepted: socket.socket, index: int) -> None:
        accepted.setblocking(False)
        self._socket = accepted
        self._input = _SocketInput(self._agent, self._number, accepted)
        self._is_readable = True
        self._agent.send_event(self._number, {"event": "started"})
        self._output.send(DataStream.STDOUT, bytes([index]))
        self.advance()

    def handle_frame(self, kind: int, body: bytes) -> None:
        if kind == FrameKind.SIGNAL:
            self._finish()
            return
        if kind == FrameKind.WINDOW:
            self._output.credit += WINDOW.unpack(body)[0]
        elif self._input is not None and kind == FrameKind.DATA:
            self._input.feed(body[1:])
        elif self._input is not None and kind == FrameKind.END:
            self._input.end()
        self.advance()

    def advance(self) -> None:
        """Make whatever progress is possible. Called after every event."""
        if self._socket is None or self._input is None:
            return
        self._output.push()
        self._listen(self._socket, is_wanted=self._is_readable and self._output.is_open)
        if self._is_readable or not self._output.is_empty:
            return
        if not self._eof_sent:
            self._eof_sent = True
            self._agent.port.send(FrameKind.END, self._number, bytes([DataStream.STDOUT]))
        if self._input.is_closed:
            self._finish()

    def abandon(self) -> None:
        """Close the connection because the host has disconnected."""
        self._finish()

    def _listen(self, connection: socket.socket, *, is_wanted: bool) -> None:
        if is_wanted and not self._is_listening:
            self._agent.listen(connection.fileno(), self._receive)
        elif self._is_listening and not is_wanted:
            self._agent.unlisten(connection.fileno())
        self._is_listening = is_wanted

    def _receive(self, _: int) -> None:
        assert self._socket is not None
        try:
            data = self._socket.recv(CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError:  # reset by the job
            data = b""
        self._output.send(DataStream.STDOUT, data)
        self._is_readable = bool(data)
        self.advance()

    def _finish(self) -> None:
        if self._socket is None:
            self._stop_accepting()
        if self._socket is not None and self._input is not None:
            self._listen(self._socket, is_wanted=False)
            self._input.close()
            self._socket.close()
        self._agent.send_event(self._number, _EXIT_EVENT)
        self._agent.close_channel(self._number)


class UnixConnection(RelayedConnection):
    """Relays the first connection to the Unix socket ``path``, which exists only until then."""

    def __init__(self, agent: ConnectingAgent, number: int, path: str) -> None:
        self._path = path
        self._listener = socket.socket(socket.AF_UNIX)
        super().__init__(agent, number)

    def _start_accepting(self) -> None:
        os.makedirs(os.path.dirname(self._path), 0o700, exist_ok=True)
        self._listener.bind(self._path)
        self._listener.listen()
        self._agent.listen(self._listener.fileno(), self._accept)

    def _accept(self, _: int) -> None:
        accepted = self._listener.accept()[0]
        self._stop_accepting()
        self.start(accepted, 0)

    def _stop_accepting(self) -> None:
        self._agent.unlisten(self._listener.fileno())
        self._listener.close()
        with contextlib.suppress(OSError):
            os.unlink(self._path)


class _SocketInput(ChannelInput):
    """Half-closes the socket on EOF from the host. Uses a duplicate fd, since the original is polled for reads."""

    def __init__(self, agent: ConnectingAgent, number: int, connection: socket.socket) -> None:
        super().__init__(agent, number, os.dup(connection.fileno()))
        self._connection = connection
        self.is_closed = False

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            with contextlib.suppress(OSError):  # The job has already closed the connection.
                self._connection.shutdown(socket.SHUT_WR)
        super().close()
