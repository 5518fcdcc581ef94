"""Calls between a client and a sandbox host of which one runs release 0.4, and therefore has no local link.

A connection carries one call at a time, and the reply to a ``PortCall`` passes a file descriptor.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from pathlib import Path

from blixard.domain.rules.limits import KIB
from blixard.protocol.transport.opening import open_in_thread
from blixard.sandboxes.host_calls import HostCall, HostReply, PortCall, connect, receive, send, unwrap_reply
from blixard.sandboxes.messages import encode_frame, take_messages

MAX_REPLY_BYTES = 64 * KIB


class PreviousHost:
    """Has the calls of a ``Link``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def call(self, call: HostCall) -> bytes:
        reader, writer = await asyncio.open_unix_connection(sock=connect(self._directory))
        with contextlib.closing(writer):
            await send(writer, call)
            return unwrap_reply(await receive(reader))

    async def connect_port(self, call: PortCall, stack: contextlib.AsyncExitStack) -> socket.socket:
        host = stack.enter_context(connect(self._directory))
        host.sendall(encode_frame(call))
        connected = stack.enter_context(await open_in_thread(lambda: _receive_socket(host)))
        connected.setblocking(False)
        return connected


def _receive_socket(host: socket.socket) -> socket.socket:
    data, descriptors, _, _ = socket.recv_fds(host, MAX_REPLY_BYTES, 1)
    for reply in take_messages(bytearray(data)):
        unwrap_reply(reply)
    if not descriptors:
        raise EOFError
    return socket.socket(fileno=descriptors[0])


def send_socket(writer: asyncio.StreamWriter, connected: socket.socket) -> None:
    """Reply to a ``PortCall``, and close this process's end of ``connected``. The writer's buffer must be empty."""
    with connected, socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno())) as duplicate:
        socket.send_fds(duplicate, [encode_frame(HostReply())], [connected.fileno()])
