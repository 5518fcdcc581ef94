"""Job log records."""

from __future__ import annotations

import re

import msgspec

from blixard.domain.rules.limits import WireInt

ANSI = r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[@-Z\\-_])"
"""Regular expression for ANSI escape sequences, such as color codes."""

MESSAGE_PREFIX = "blixard: "
"""Prefix of the messages that Blixard itself writes to a job's stderr."""
WARM_EXIT = "warm process is exiting"
"""Begins the message about a replaced warm process, which a map looks for in the logs of its first jobs."""
INPUTS_EVICTED = "inputs were evicted from the worker's cache"
"""Begins another such message."""


class LogRecord(msgspec.Struct, frozen=True, array_like=True):
    """A chunk of job output.

    ``at`` is in microseconds since the epoch, and ``stream`` is ``stdout`` or ``stderr``. ``data`` is serialized as
    bytes in MessagePack and as base64 in JSON.
    """

    at: WireInt
    stream: str
    data: bytes


class LogLine(msgspec.Struct, frozen=True):
    """A line of output, or a fragment of a long line.

    ``place`` is the offset of its first byte and ``behind`` is the offset after its last byte. ``is_whole`` is true if
    it includes the end of the line.
    """

    place: int
    behind: int
    at: int
    stream: str
    data: bytes
    is_whole: bool


class LogLines(msgspec.Struct, frozen=True, kw_only=True):
    """A page of consecutive log lines.

    ``start`` and ``behind`` are the offsets from which to page backward and forward. ``begins`` is true if there is no
    earlier output, and ``ends`` if there is currently no later output. ``size`` is the size of the whole log. ``lead``
    holds each stream's output just before the first line.
    """

    lines: list[LogLine]
    start: int
    behind: int
    begins: bool
    ends: bool
    size: int
    lead: dict[str, bytes] = {}


def format_log_message(message: str) -> bytes:
    """Format a message from Blixard as a line for a job's stderr."""
    return f"{MESSAGE_PREFIX}{message}\n".encode()


def strip_ansi(text: str) -> str:
    """Strip ANSI escape sequences from the text."""
    return re.sub(ANSI, "", text)


def to_single_line(text: str) -> str:
    """Collapse job output into a single line without control characters."""
    return re.sub(r"[\x00-\x1f\x7f-\x9f]", "", " ".join(strip_ansi(text).split()))
