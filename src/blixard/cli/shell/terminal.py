"""Connect this terminal to a remote program: keystrokes, window size and signals."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, Protocol, TypeVar

from blixard.cli.console import handle_signals, read_input, unbuffered_keys

READ_BYTES = 32 * 1024
LOST = 125
INTERRUPTED = 130
SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT")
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
    with contextlib.suppress(ConnectionError):
        while data := await read_input(sys.stdin.fileno(), READ_BYTES):
            await program.give(data)
        await program.give(b"")


def raw_terminal() -> contextlib.AbstractContextManager[None]:
    """Put the terminal in raw mode for the block, so that every key, including Ctrl-C, reaches the program."""
    return unbuffered_keys(sys.stdin.fileno(), is_raw=True) if sys.stdin.isatty() else contextlib.nullcontext()


@contextlib.contextmanager
def _forward_signals(program: RemoteProcess, terminal: bool) -> Iterator[None]:
    """Forward signals and window size changes to the program."""
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[None]] = set()

    signalled = False
    watcher = asyncio.current_task()

    def forward(number: int) -> None:
        nonlocal signalled
        if signalled and watcher is not None:
            watcher.cancel()
        signalled = True
        send(lambda: program.signal(number))

    def send(call: Callable[[], Awaitable[None]]) -> None:
        task = loop.create_task(_ignore_disconnect(call))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    def resize(_: int) -> None:
        send(lambda: program.resize(*window_size()))

    resizing = handle_signals(["SIGWINCH"] if terminal else [], resize)
    try:
        with handle_signals(SIGNALS, forward), resizing:
            yield
    finally:
        for task in tasks:
            task.cancel()


async def _ignore_disconnect(call: Callable[[], Awaitable[None]]) -> None:
    with contextlib.suppress(ConnectionError):
        await call()


def window_size() -> tuple[int, int]:
    """Return the terminal's rows and columns, or 24 and 80 if there is no terminal."""
    try:
        columns, rows = os.get_terminal_size(sys.stdout.fileno())
    except OSError:
        return 24, 80
    return (rows, columns) if rows and columns else (24, 80)
