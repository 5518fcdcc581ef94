"""Pipes and open files."""

from __future__ import annotations

import os
import sys

if sys.platform == "linux":
    O_PATH = os.O_PATH
else:
    O_PATH = os.O_RDONLY  # Unlike the real flag, this needs read permission.


def open_pipe(flags: int = 0) -> tuple[int, int]:
    """Return the read and write ends of a pipe, which close on exec. ``flags`` is 0 or ``os.O_NONBLOCK``."""
    if sys.platform == "linux":
        ends = os.pipe2(os.O_CLOEXEC | flags)
    else:
        ends = os.pipe()
        for end in ends:
            os.set_blocking(end, not flags)
    return ends
