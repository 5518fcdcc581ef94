"""asyncio helpers that wait for file descriptors without threads, or for the first of two futures."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

One = TypeVar("One")
Other = TypeVar("Other")


def add_socket_reader(loop: asyncio.AbstractEventLoop, sock: socket.socket, read: Callable[[], None]) -> None:
    """Call ``read`` whenever a Unix socket is readable. At EOF, it must remove the reader and close the socket.

    A peer that exits with data unread resets the connection. uvloop then calls a reader only once more, so with
    ``loop.add_reader`` it would miss the remaining messages and the EOF.
    """
    hangup = select.poll()
    hangup.register(sock, select.POLLHUP)

    def on_readable() -> None:
        read()
        while sock.fileno() >= 0 and hangup.poll(0):
            read()

    loop.add_reader(sock.fileno(), on_readable)


async def wait_until_ready(descriptor: int, *, to_write: bool = False) -> None:
    """Wait until a file descriptor is readable or, with ``to_write``, writable.

    Raises ``PermissionError`` for one that is always ready, such as a regular file.
    """
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    add, remove = (loop.add_writer, loop.remove_writer) if to_write else (loop.add_reader, loop.remove_reader)
    add(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        remove(descriptor)


async def wait_for_first(one: asyncio.Future[One], other: asyncio.Future[Other]) -> None:
    """Wait until one of the futures is done, without cancelling the other."""
    futures: set[asyncio.Future[One] | asyncio.Future[Other]] = {one, other}
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def run_until_stopped(work: Awaitable[One], stopped: asyncio.Future[None]) -> One | None:
    """Return the result of ``work``. If ``stopped`` is done first, cancel the work and return None."""
    task = asyncio.ensure_future(work)
    try:
        await wait_for_first(task, stopped)
        return task.result() if task.done() and not stopped.done() else None
    finally:
        if not task.done():
            task.cancel()
        elif not task.cancelled():
            task.exception()  # Retrieve the exception, so that asyncio does not log it.
