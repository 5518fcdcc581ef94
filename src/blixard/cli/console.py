"""Standard input, terminal modes and signals. On Windows, the event loop supports none of them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
lazy import termios
lazy import tty

from blixard.execution.backends.readiness import wait_until_ready
from blixard.system.platforms import IS_MACOS, IS_WINDOWS

POLL_SECONDS = 0.01
"""Pipes are polled on Windows, where a pending read blocks every other use of the handle."""

if sys.platform == "win32":
    import _winapi
    import ctypes
    import msvcrt

    _PROCESSED_INPUT, _ESCAPES_IN_OUTPUT, _ESCAPES_IN_INPUT = 0x1, 0x4, 0x200  # see SetConsoleMode

    def _get_mode(descriptor: int) -> int | None:
        """Return a console's mode, or None for any other file. ``isatty`` is also true for NUL."""
        mode, handle = ctypes.c_ulong(), ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        return mode.value if ctypes.windll.kernel32.GetConsoleMode(handle, ctypes.byref(mode)) else None

    def _set_mode(descriptor: int, mode: int) -> None:
        ctypes.windll.kernel32.SetConsoleMode(ctypes.c_void_p(msvcrt.get_osfhandle(descriptor)), mode)

    def enable_escape_sequences() -> None:
        for descriptor in (1, 2):
            with contextlib.suppress(OSError):  # The stream is closed.
                _set_mode(descriptor, (_get_mode(descriptor) or 0) | _ESCAPES_IN_OUTPUT)

    def is_ready(descriptor: int) -> bool:
        try:
            return bool(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0])
        except OSError:  # a closed pipe, or no pipe at all
            return _get_mode(descriptor) is None or bool(msvcrt.kbhit())

    @contextlib.contextmanager
    def unbuffered_keys(descriptor: int, *, is_raw: bool) -> Iterator[None]:
        before = _get_mode(descriptor) or 0
        _set_mode(descriptor, _ESCAPES_IN_INPUT if is_raw else _PROCESSED_INPUT)
        try:
            yield
        finally:
            _set_mode(descriptor, before)

else:

    def is_ready(descriptor: int) -> bool:
        """Return whether a read would return data or EOF without blocking."""
        return bool(select.select([descriptor], [], [], 0)[0])

    @contextlib.contextmanager
    def unbuffered_keys(descriptor: int, *, is_raw: bool) -> Iterator[None]:
        """Deliver each key immediately and without echo. With ``is_raw``, Ctrl-C is an ordinary key."""
        before = termios.tcgetattr(descriptor)
        (tty.setraw if is_raw else tty.setcbreak)(descriptor, termios.TCSADRAIN)  # preserves type-ahead
        try:
            yield
        finally:
            with contextlib.suppress(termios.error):  # the terminal was closed
                termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


async def wait_for_input(descriptor: int) -> None:
    while not is_ready(descriptor):  # Another reader may have consumed the data first.
        await (asyncio.sleep(POLL_SECONDS) if _needs_polling(descriptor) else wait_until_ready(descriptor))


def _needs_polling(descriptor: int) -> bool:
    # On macOS, kqueue misses the EOF of a named pipe, so it is used only for files without a name.
    return IS_WINDOWS or (IS_MACOS and os.fstat(descriptor).st_nlink > 0)


async def read_input(descriptor: int, size: int) -> bytes:
    """Return the next input, or empty bytes at EOF or if the terminal was closed."""
    with contextlib.suppress(OSError):
        if IS_WINDOWS and os.isatty(descriptor):
            return await _read_console(descriptor, size)
        while True:
            await asyncio.sleep(0)  # Endless input must not starve other tasks.
            await wait_for_input(descriptor)
            with contextlib.suppress(BlockingIOError):  # Another process read the data first.
                return os.read(descriptor, size)
    return b""


async def _read_console(descriptor: int, size: int) -> bytes:
    """Read in a daemon thread, because a Windows console cannot report whether a read would block."""
    result: Future[bytes] = Future()
    result.set_running_or_notify_cancel()

    def read() -> None:
        data = b""
        # Unlike os.read, a file object converts the console's text to UTF-8.
        with contextlib.suppress(OSError), os.fdopen(descriptor, "rb", buffering=0, closefd=False) as file:
            data = file.read(size)
        result.set_result(data)

    threading.Thread(target=read, name="console", daemon=True).start()
    return await asyncio.wrap_future(result)


@contextlib.contextmanager
def handle_signals(names: Iterable[str], callback: Callable[[int], object]) -> Iterator[None]:
    """Call ``callback`` on the event loop for each of these signals that exists here and is not ignored (`nohup`)."""
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        for number in filter(None, map(signal.Signals.__members__.get, names)):
            if (before := signal.getsignal(number)) is signal.SIG_IGN:
                continue
            if IS_WINDOWS:
                signal.signal(number, lambda received, _: loop.call_soon_threadsafe(callback, received))
                stack.callback(signal.signal, number, before)
            else:
                loop.add_signal_handler(number, callback, number)
                stack.callback(loop.remove_signal_handler, number)
        yield
