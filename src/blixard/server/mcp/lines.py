"""Read newline-delimited messages, and recover the ids of invalid requests so that they can get a response."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO

from blixard.errors import LimitExceeded
from blixard.protocol.transport.value_count import check_value_count
from blixard.server.mcp.messages import Object

MAX_LINE_BYTES = 16 << 20
END_BYTES = 4096
"""Bytes kept from each end of an oversized line. Clients put the id either first or last."""
_NAMED = rb'(?:\s*"(?:jsonrpc|method)"\s*:\s*"[^"\\]*"\s*,)*'
_ID = rb'\s*"id"\s*:\s*(-?\d+|"[^"\\]*")\s*'
_FIRST = re.compile(rb"\s*\{" + _NAMED + _ID + rb"[,}]")
_LAST = re.compile(rb"[]}]\s*," + _NAMED + _ID + rb'(?:,\s*"(?:jsonrpc|method)"\s*:\s*"[^"\\]*"\s*)*\}\s*\Z')


def read_line(source: BinaryIO) -> tuple[bytes, bool]:
    """Return the next line (empty at EOF) and whether it is complete. Only the ends of an oversized line are kept."""
    line = part = source.readline(MAX_LINE_BYTES)
    if len(line) < MAX_LINE_BYTES or line.endswith(b"\n"):
        return line, True
    while part and not part.endswith(b"\n"):
        part = source.readline(MAX_LINE_BYTES)
        line = line[:END_BYTES] + (line[END_BYTES:] + part)[-END_BYTES:]
    return line, False


def find_id(line: bytes) -> str | int | None:
    """Return the id of an invalid request, or None if it cannot be found."""
    with suppress(ValueError, RecursionError):
        try:
            check_value_count(object, line)
            request = json.loads(line)
            found = request.get("id") if isinstance(request, dict) else None
        except ValueError, RecursionError, LimitExceeded:
            match = _FIRST.match(line) or _LAST.search(line[-END_BYTES:])
            found = json.loads(match[1]) if match else None
        if isinstance(found, str | int):
            str(found).encode()  # Reject lone surrogates, which cannot be encoded in a response.
            return found
    return None


class ResponseBatch:
    """Collect the responses to a JSON-RPC batch, and send them together once all have arrived."""

    def __init__(self, count: int, send: Callable[[list[Object]], None]) -> None:
        self._left = count
        self._send = send
        self._responses: list[Object] = []
        self._lock = threading.Lock()

    def add(self, response: Object | None) -> None:
        """Add a response, or None for a message that gets no response."""
        with self._lock:
            self._left -= 1
            if response is not None:
                self._responses.append(response)
            is_complete = self._left == 0 and bool(self._responses)
        if is_complete:
            self._send(self._responses)
