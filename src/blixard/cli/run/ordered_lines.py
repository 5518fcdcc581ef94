"""Put a map's output lines into the order of its list."""

from __future__ import annotations

import array
import os
import tempfile

from blixard.domain.rules.limits import MIB

BLOCK_BYTES = 1 * MIB
_MISSING = -1


class OrderedLines:
    """Keeps lines in a temporary file until all earlier ones have arrived, since one slow job can delay millions."""

    def __init__(self, total: int) -> None:
        self._spool = tempfile.TemporaryFile(prefix="blixard-map-")  # noqa: SIM115 - closed by close()
        self._starts = array.array("q", [_MISSING]) * total
        self._sizes = array.array("q", [0]) * total
        self._next = 0
        self._waiting = 0
        self._repeated: list[bytes] = []

    def add(self, index: int, line: bytes) -> None:
        """Add a job's line. That of a retried job replaces its first one, or is due now if that was taken."""
        if index < self._next:
            self._repeated.append(line)
            return
        self._waiting += self._starts[index] == _MISSING
        self._starts[index] = self._spool.seek(0, os.SEEK_END)
        self._sizes[index] = self._spool.write(line)

    def take(self) -> bytes:
        """Return the next block of lines that are due, or nothing."""
        block = bytearray().join(self._repeated)
        self._repeated.clear()
        while self._waiting and self._starts[self._next] != _MISSING and len(block) < BLOCK_BYTES:
            self._spool.seek(self._starts[self._next])
            block += self._spool.read(self._sizes[self._next])
            self._next += 1
            self._waiting -= 1
        if not self._waiting:
            self._spool.truncate(0)
        return bytes(block)

    def close(self) -> None:
        self._spool.close()
