"""The subset of MCP's JSON-RPC messages that a tool server needs."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import msgspec

from blixard.errors import shorten

MODERN = "2026-07-28"
"""The protocol revision that has no handshake; every request carries its version."""
LEGACY = ("2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05")
"""Protocol revisions that start with an ``initialize`` handshake, newest first."""
WITH_BATCHES = LEGACY[2:]
"""Protocol revisions that allow JSON-RPC batches."""
VERSION_FIELD = "io.modelcontextprotocol/protocolVersion"
SERVER_FIELD = "io.modelcontextprotocol/serverInfo"
PARSE_ERROR, INVALID_REQUEST, METHOD_NOT_FOUND, INVALID_PARAMS, INTERNAL_ERROR = -32700, -32600, -32601, -32602, -32603
HEADER_MISMATCH, MISSING_CAPABILITY, UNSUPPORTED_VERSION = -32020, -32021, -32022

Object = dict[str, Any]
"""An arbitrary JSON object."""


class Incoming(msgspec.Struct, frozen=True):
    """A request, or a notification if it has no ``id``."""

    method: str
    jsonrpc: str = "2.0"
    id: str | int | None = None
    given: Object | None = msgspec.field(name="params", default=None)

    @property
    def params(self) -> Object:
        return self.given or {}


class ProtocolError(Exception):
    """A protocol error, as opposed to a tool error."""

    def __init__(self, code: int, message: str, data: Object | None = None) -> None:
        super().__init__(message)
        self.error: Object = {"code": code, "message": shorten(message)} | ({} if data is None else {"data": data})


class ToolCall:
    """The state of one tool call. ``on_progress`` receives progress messages; ``seconds`` is the time limit."""

    def __init__(self, on_progress: Callable[[str], None], seconds: float) -> None:
        self._deadline = time.monotonic() + seconds
        self.message: str | None = None
        """The latest progress message."""
        self._on_progress = on_progress
        self.cancelled = threading.Event()
        self.stop: Callable[[], object] = lambda: None
        """Stops the program or job that the call is waiting for."""
        self.subject: str | None = None
        """Id of the program or job that the call is waiting for."""
        self.wait_ends_at: float | None = None
        """The Unix time at which a call of ``wait`` returns, even as a task."""
        self.is_unlimited = False
        """Whether it continues an earlier process's task that has no time limit."""
        self.finish: Callable[[Object], None] | None = None
        """Receives the response if the call has become a task."""
        self.reply: Callable[[Object | None], None] | None = None
        """Sends the response, or nothing if passed None. Cleared by the thread that responds."""
        self.timer: threading.Timer | None = None

    @property
    def seconds(self) -> float:
        """Seconds left until the response is due."""
        return max(self._deadline - time.monotonic(), 0.0)

    @property
    def is_task(self) -> bool:
        return self.finish is not None

    def report_progress(self, message: str) -> None:
        """Report progress. For a task, the message is only stored, since the client polls for it."""
        self.message = message
        if not self.is_task:
            self._on_progress(message)

    def cancel(self) -> None:
        self.detach()
        self.stop()

    def detach(self) -> None:
        """Stop waiting, and leave the program or job running."""
        self.cancelled.set()


def text_block(value: str) -> Object:
    """Return a text content block. Undecodable bytes from file names are escaped, since JSON cannot hold them."""
    return {"type": "text", "text": value.encode(errors="backslashreplace").decode()}
