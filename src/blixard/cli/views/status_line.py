"""Show the progress of transfers in one line of a terminal."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

from blixard.cli.streams import write_error
from blixard.protocol.transport.progress import STATUS_LINE

_ERASE = "\033[K"
_NO_WRAP = "\033[?7l"
_WRAP = "\033[?7h"


class StatusLine:
    """Shows the oldest of the running transfers."""

    def __init__(self) -> None:
        self._texts: dict[object, str] = {}

    def draw(self, transfer: object, text: str) -> None:
        """Set a transfer's text, or remove it if the text is empty."""
        if text:
            self._texts[transfer] = "".join(filter(str.isprintable, text))
        elif self._texts.pop(transfer, None) is None:
            return
        line = next(iter(self._texts.values()), "")
        with contextlib.suppress(OSError):  # The transfer outlives its terminal.
            width = os.get_terminal_size(sys.stderr.fileno()).columns
            if 0 < width <= len(line):  # The figures are at the end.
                line = f"…{line[2 - width :]}"
            write_error(f"\r{_ERASE}{_NO_WRAP}{line}{_WRAP}\r".encode())


@contextlib.contextmanager
def use_status_line(*, enabled: bool) -> Iterator[None]:
    """Give the transfers that start in this block a status line, if standard error is a terminal."""
    is_shown = enabled and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
    token = STATUS_LINE.set(StatusLine().draw if is_shown else None)
    try:
        yield
    finally:
        STATUS_LINE.reset(token)
