"""Finds the places in a job's stderr that may report one of its sandbox's limits.

A program often hangs or fails long after it has reached a limit, when the end of its output no longer shows that.
"""

from __future__ import annotations

PROCESS_NOTICE = "the job has reached its limit of processes and threads (sandbox.processes)"
_PHRASES = (
    PROCESS_NOTICE.encode(),
    b"Resource temporarily unavailable",
    b"can't start new thread",
    b"annot fork",
    b"native thread",
    b"Too many open files",
    b"No space left on device",
    b"exceeded the memory limit",
)
_CONTEXT_BYTES = 100


def find_limit_reports(data: bytes) -> dict[bytes, bytes]:
    """Return the last occurrence of each phrase, with the text before it. ``sandbox/hints.py`` interprets them."""
    offsets = {phrase: data.rfind(phrase) for phrase in _PHRASES}
    return {phrase: data[max(0, at - _CONTEXT_BYTES) : at + len(phrase)] for phrase, at in offsets.items() if at >= 0}
