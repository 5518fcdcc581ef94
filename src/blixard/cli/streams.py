"""Write raw bytes to the standard streams. Text goes through ``output.py``, which escapes it."""

from __future__ import annotations

import errno
import os
import signal
import sys
from collections.abc import Callable
from typing import TextIO
lazy import select

SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP")
"""Signals that stop a command gracefully."""
_SHOW_CURSOR = "\033[?25h"


class OutputClosed(Exception):
    """The reader closed the output pipe. Not an ``OSError``, which commands would report as a failure."""


def write_out(data: bytes) -> None:
    """Write to standard output and flush. Raises ``OutputClosed``."""
    _write(sys.stdout, data)


def write_error(data: bytes) -> None:
    """Write to standard error and flush. Raises ``OutputClosed``."""
    _write(sys.stderr, data)


def _write(stream: TextIO, data: bytes) -> None:
    try:
        _retry_when_writable(stream, stream.flush)
        rest = memoryview(data)
        while rest:
            rest = rest[_retry_when_writable(stream, stream.buffer.write, rest) or len(rest) :]
        _retry_when_writable(stream, stream.flush)
    except BrokenPipeError as error:
        raise OutputClosed from error
    except OSError as error:
        if sys.platform == "win32" and error.errno == errno.EINVAL:  # how Windows reports a broken pipe
            raise OutputClosed from error
        error.filename = "standard output" if stream is sys.stdout else "standard error"
        raise


def _retry_when_writable(stream: TextIO, operation: Callable[..., int | None], *data: memoryview) -> int | None:
    """Call ``operation``, waiting for the stream to become writable whenever it would block.

    After a partial write, return the number of bytes written. Another process that shares the terminal or pipe may have
    made it non-blocking.
    """
    while True:
        try:
            return operation(*data)
        except BlockingIOError as error:
            select.select([], [stream], [])
            if error.characters_written:
                return error.characters_written


def exit_immediately(number: int) -> None:
    """Exit immediately because of a signal. Child workers die with this process, and its locks are released."""
    if sys.stderr.isatty():
        sys.stderr.write(_SHOW_CURSOR)
        sys.stderr.flush()
    if number == signal.SIGINT:  # Dying from the signal stops an enclosing shell loop too.
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    os._exit(128 + number)
