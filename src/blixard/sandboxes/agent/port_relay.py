"""Port forwarding in the sandbox agent, which relays bytes between a program and the host.

The host never receives a socket from inside the sandbox, because a program with a duplicate could make it blocking.
"""

from __future__ import annotations

import errno
import selectors
import socket
from collections.abc import Callable

from blixard.sandboxes.agent.messages import IS_CLOSED, IS_OPEN, ConnectPort

READ_BYTES = 256 * 1024
MAX_READS_PER_EVENT = 8
"""Number of chunks that one connection relays before yielding to the others."""
ADDRESSES = ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"))
"""Both are tried, because a program that listens on localhost may bind only one of them."""


class _RelayDirection:
    """One direction of a connection."""

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self._source = source
        self._sink = sink
        self.buffer = memoryview(b"")
        """Data that has not been written to ``sink`` yet."""
        self.at_eof = False

    def pump(self) -> None:
        """Relay available data and EOF. Raise ``OSError`` if either side has disconnected."""
        for _ in range(MAX_READS_PER_EVENT):
            try:
                if not self.buffer:
                    self.buffer = memoryview(self._source.recv(READ_BYTES))
                if not self.buffer:
                    self.at_eof = True
                    self._sink.shutdown(socket.SHUT_WR)
                    return
                self.buffer = self.buffer[self._sink.send(self.buffer) :]
            except BlockingIOError:
                return


class PortRelay:
    """Connects to a sandbox port, reports the result to the host, and relays bytes until both sides reach EOF."""

    def __init__(self, command: ConnectPort, selector: selectors.BaseSelector) -> None:
        self._selector = selector
        self._port = command.port
        self._addresses = list(ADDRESSES)
        self._program: socket.socket | None = None
        self._flows: tuple[_RelayDirection, ...] = ()
        self._host = socket.socket(socket.AF_UNIX)
        try:
            self._host.connect(command.path)
            self._host.setblocking(False)
            self._connect()
        except BaseException:
            self._host.close()
            raise

    def _connect(self) -> None:
        """Start a non-blocking connection to the next address. The program may be slow to accept."""
        while self._addresses:
            family, address = self._addresses.pop(0)
            try:
                program = socket.socket(family)
            except OSError:  # the kernel lacks IPv6
                continue
            program.setblocking(False)
            if program.connect_ex((address, self._port)) in (0, errno.EINPROGRESS):
                self._program = program
                self._selector.register(program, selectors.EVENT_WRITE, self._on_connected)
                return
            program.close()
        self._close(IS_CLOSED)

    def _on_connected(self) -> None:
        program = self._program
        assert program is not None
        self._selector.unregister(program)
        if program.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            program.close()
            self._program = None
            self._connect()
            return
        program.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._flows = _RelayDirection(self._host, program), _RelayDirection(program, self._host)
        try:
            self._host.send(IS_OPEN)
        except OSError:  # the client has disconnected
            self._close()
        else:
            self._wait()

    def _pump(self) -> None:
        try:
            for flow in self._flows:
                if not flow.at_eof:
                    flow.pump()
        except OSError:  # one side disconnected, so close the other too
            self._close()
            return
        if all(flow.at_eof for flow in self._flows):
            self._close()
        else:
            self._wait()

    def _wait(self) -> None:
        """Wait for readability where the buffer is empty, and for writability where data is pending."""
        inward, outward = self._flows
        assert self._program is not None
        _listen(self._selector, self._host, inward, outward, self._pump)
        _listen(self._selector, self._program, outward, inward, self._pump)

    def _close(self, last: bytes = b"") -> None:
        for sock in (self._host, self._program):
            if sock is None:
                continue
            if sock in self._selector.get_map():
                self._selector.unregister(sock)
            if last and sock is self._host:
                sock.send(last)
            sock.close()


def _listen(
    selector: selectors.BaseSelector,
    sock: socket.socket,
    source: _RelayDirection,
    sink: _RelayDirection,
    move: Callable[[], None],
) -> None:
    """Update the selector events of a socket that is the source of one flow and the sink of the other."""
    events = selectors.EVENT_READ if not (source.at_eof or source.buffer) else 0
    events |= selectors.EVENT_WRITE if sink.buffer else 0
    known = selector.get_map().get(sock)
    if not events and known is not None:
        selector.unregister(sock)  # a closed socket would be reported as ready forever
    elif events and known is None:
        selector.register(sock, events, move)
    elif known is not None and known.events != events:
        selector.modify(sock, events, move)
