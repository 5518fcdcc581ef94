"""Connect this terminal to a remote program: keystrokes, window size and signals."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import struct
import sys
import termios
import tty
from collections.abc import Coroutine, Iterator
from typing import Any, Protocol, TypeVar

READ_BYTES = 32 * 1024
LOST = 125
INTERRUPTED = 130
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
T = TypeVar("T")


class RemoteProcess(Protocol):
    """A remote program.

    Its methods raise ``ConnectionError`` once it has exited. Reporting that is left to the reader of its output.
    """

    async def give(self, data: bytes) -> None:
        """Send input. Empty data means EOF."""

    async def signal(self, number: int) -> None: ...
    async def resize(self, rows: int, columns: int) -> None: ...


async def attach(program: RemoteProcess, show: Coroutine[Any, Any, T], *, terminal: bool) -> T:
    """Forward input to the program until ``show``, which prints its output, returns.

    With ``terminal``, this terminal is put in raw mode. The first signal is forwarded to the program, and the second
    cancels this call.
    """
    showing = asyncio.create_task(show, name="show a program")
    with raw_terminal() if terminal else contextlib.nullcontext(), _forward_signals(program, terminal):
        feeding = asyncio.create_task(_feed(program), name="feed a program")
        try:
            await asyncio.wait({showing, feeding}, return_when=asyncio.FIRST_COMPLETED)
            if not showing.done():
                await feeding
            return await showing
        finally:
            showing.cancel()
            feeding.cancel()
            await asyncio.gather(showing, feeding, return_exceptions=True)


async def _feed(program: RemoteProcess) -> None:
    """Forward standard input. This uses the event loop, because a thread would stay blocked after the program exits."""
    loop = asyncio.get_running_loop()
    chunks: asyncio.Queue[bytes] = asyncio.Queue(maxsize=1)
    fd = sys.stdin.fileno()

    def read() -> None:
        with contextlib.suppress(BlockingIOError):  # Another process read the data first.
            chunks.put_nowait(_read(fd))
            loop.remove_reader(fd)

    try:
        while True:
            data = await _next_chunk(loop, fd, read, chunks)
            await program.give(data)
            if not data:
                return
    except ConnectionError:
        return
    finally:
        with contextlib.suppress(ValueError, OSError):
            loop.remove_reader(fd)


async def _next_chunk(loop: asyncio.AbstractEventLoop, fd: int, read: object, chunks: asyncio.Queue[bytes]) -> bytes:
    try:
        loop.add_reader(fd, read)  # type: ignore[arg-type]  # the callback takes no arguments
    except (PermissionError, OSError):  # Regular files are always ready and cannot be polled.
        return _read(fd)
    return await chunks.get()


def _read(fd: int) -> bytes:
    try:
        return os.read(fd, READ_BYTES)
    except BlockingIOError:
        raise
    except OSError:  # EIO: this terminal was closed
        return b""


@contextlib.contextmanager
def raw_terminal() -> Iterator[None]:
    """Put the terminal in raw mode for the block, so that every key, including Ctrl-C, reaches the program."""
    if not sys.stdin.isatty():
        yield
        return
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    tty.setraw(fd, termios.TCSADRAIN)  # preserves type-ahead
    try:
        yield
    finally:
        with contextlib.suppress(termios.error):  # the terminal was closed
            termios.tcsetattr(fd, termios.TCSADRAIN, before)


@contextlib.contextmanager
def _forward_signals(program: RemoteProcess, terminal: bool) -> Iterator[None]:
    """Forward signals and window size changes to the program."""
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[None]] = set()

    signalled = False
    watcher = asyncio.current_task()

    def forward(number: signal.Signals) -> None:
        nonlocal signalled
        if signalled and watcher is not None:
            watcher.cancel()
        signalled = True
        send(program.signal(number))

    def send(call: Coroutine[Any, Any, None]) -> None:
        task = loop.create_task(_ignore_disconnect(call))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]  # honors `nohup`
    for number in handled:
        loop.add_signal_handler(number, forward, number)
    if terminal:
        loop.add_signal_handler(signal.SIGWINCH, lambda: send(program.resize(*window_size())))
    try:
        yield
    finally:
        for number in (*handled, signal.SIGWINCH):
            loop.remove_signal_handler(number)
        for task in tasks:
            task.cancel()


async def _ignore_disconnect(call: Coroutine[Any, Any, None]) -> None:
    with contextlib.suppress(ConnectionError):
        await call


def window_size() -> tuple[int, int]:
    """Return the terminal's rows and columns, or 24 and 80 if there is no terminal."""
    try:
        rows, columns, _, _ = struct.unpack("HHHH", fcntl.ioctl(sys.stdout.fileno(), termios.TIOCGWINSZ, b"\0" * 8))
    except OSError:
        return 24, 80
    return (rows, columns) if rows and columns else (24, 80)
