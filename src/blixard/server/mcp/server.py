"""The MCP server, which dispatches client messages and runs each tool call in its own thread."""

from __future__ import annotations

import itertools
import logging
import math
import reprlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextvars import copy_context
from typing import BinaryIO

import msgspec

from blixard import __version__
from blixard.domain.requirements import WITHOUT_SANDBOX
from blixard.domain.rules.limits import MAX_BATCH_MESSAGES
from blixard.errors import BlixardError, LimitExceeded, shorten
from blixard.protocol.transport.value_count import check_value_count
from blixard.server.mcp.lines import MAX_LINE_BYTES, ResponseBatch, find_id, read_line
from blixard.server.mcp.messages import (
    INTERNAL_ERROR,
    INVALID_PARAMS,
    INVALID_REQUEST,
    LEGACY,
    METHOD_NOT_FOUND,
    MODERN,
    PARSE_ERROR,
    SERVER_FIELD,
    UNSUPPORTED_VERSION,
    VERSION_FIELD,
    WITH_BATCHES,
    Incoming,
    Object,
    ProtocolError,
    ToolCall,
    text_block,
)
from blixard.server.mcp.tasks import CAPABILITIES_FIELD, CAPABILITY, McpTask, Tasks, parse_task_id, supports_tasks
from blixard.server.mcp.tools import CALL_SECONDS, Toolset

MAX_CALLS = 64
"""Maximum number of concurrent tool calls. Further calls are queued."""
MAX_OPEN = 96
"""Maximum number of running and queued calls. Each has a timer thread, and clients can abandon calls."""
TASK_SECONDS = 5.0
"""Time after which a call becomes a task, if the client supports tasks."""
RESPONSE_TIMEOUT_SECONDS = 55.0
"""Timeout for calls that cannot become tasks. Clients give up after a minute."""
END_SECONDS = 2.0
"""Grace period for running calls after the client disconnects, or after Ctrl-C."""
OLD_METHODS = ("initialize", "ping")
"""Methods that the modern revision has removed."""
CACHE = {"ttlMs": 3_600_000, "cacheScope": "private"}
"""Cache hints for clients. The tools never change during the life of the process."""
INFO = {"name": "blixard", "version": __version__}
MODERN_FIELDS = {"resultType": "complete", "_meta": {SERVER_FIELD: INFO}}
logger = logging.getLogger(__name__)


_quote = reprlib.Repr(maxstring=100).repr
Send = Callable[[Object | list[Object] | None], None]
"""Sends a message or a batch, from any thread. None means that the client's message gets no response."""


class McpServer:
    def __init__(self, tools: Toolset) -> None:
        self._tools = tools
        self._calls: dict[str | int, ToolCall] = {}
        """Pending calls by request id."""
        self._tasks = Tasks(self._resume_task)
        self._threads = ThreadPoolExecutor(MAX_CALLS, thread_name_prefix="tool")
        self._revision: str | None = None
        """The protocol revision negotiated by ``initialize``."""
        self._reply_lock = threading.Lock()
        """Held while deciding whether a call gets a response or becomes a task."""
        self._running: set[Future[None]] = set()
        self._methods: dict[str, Callable[[Object], Object]] = {
            "initialize": self._initialize,
            "server/discover": self._discover,
            "tools/list": self._list_tools,
            "ping": lambda _: {},
            "tasks/get": self._tasks.get,
            "tasks/cancel": self._tasks.cancel,
            "tasks/update": self._tasks.update,
        }

    def run(self, source: BinaryIO, target: BinaryIO) -> None:
        """Serve newline-delimited messages until EOF or Ctrl-C."""
        writing = threading.Lock()

        def send(message: Object | list[Object] | None) -> None:
            if message is not None:
                with writing:
                    target.write(encode_message(message) + b"\n")
                    target.flush()

        try:
            while (found := read_line(source))[0]:
                line, is_complete = found
                if not is_complete:
                    send(
                        self._reject(
                            find_id(line),
                            INVALID_REQUEST,
                            f"messages are limited to {MAX_LINE_BYTES} bytes; use copy_in for files",
                        )
                    )
                elif line.strip():
                    self.handle_message(line, send)
        finally:
            self.close()

    def close(self) -> None:
        """Stop the programs of unfinished calls. Those of tasks keep running."""
        for call in list(self._calls.values()):
            call.cancel()
        self._tasks.detach_all()
        self._threads.shutdown(wait=False, cancel_futures=True)
        wait(self._running, END_SECONDS)  # Closing the client stops any remaining calls.

    def handle_message(self, line: bytes, send: Send) -> None:
        """Handle a message or a batch. ``send`` receives progress notifications as well as responses."""
        try:
            check_value_count(object, line)
            found = msgspec.json.decode(line, type=Incoming | list[msgspec.Raw])
        except (msgspec.ValidationError, LimitExceeded) as error:
            send(self._reject(find_id(line), INVALID_REQUEST, f"invalid request: {error}"))
        except (msgspec.DecodeError, RecursionError) as error:
            send(self._reject(find_id(line), PARSE_ERROR, f"invalid JSON or incomplete character: {error}"))
        else:
            if isinstance(found, Incoming):
                self._dispatch(found, send, send)
            elif len(found) > MAX_BATCH_MESSAGES:
                send(self._reject(None, INVALID_REQUEST, f"a batch is limited to {MAX_BATCH_MESSAGES} messages"))
            elif found and self._revision in WITH_BATCHES:
                batch = ResponseBatch(len(found), send)
                for part in found:
                    self._dispatch_part(bytes(part), batch, send)
            else:
                for request_id in dict.fromkeys(find_id(bytes(part)) for part in found or [msgspec.Raw()]):
                    send(self._reject(request_id, INVALID_REQUEST, "send each message on its own line"))

    def _reject(self, request_id: str | int | None, code: int, message: str) -> Object:
        """Return an error response. An unknown id is null for a legacy client, and otherwise omitted."""
        legacy = {} if self._revision is None else {"id": None}
        return {**legacy, **_error(request_id, code, message)}

    def _dispatch_part(self, message: bytes, batch: ResponseBatch, send: Send) -> None:
        try:
            request = msgspec.json.decode(message, type=Incoming)
        except (msgspec.DecodeError, RecursionError) as error:
            batch.add(self._reject(find_id(message), INVALID_REQUEST, f"invalid request: {error}"))
        else:
            self._dispatch(request, batch.add, send)

    def _dispatch(self, request: Incoming, reply: Callable[[Object | None], None], send: Send) -> None:
        if request.id is None:
            requested = request.params.get("requestId")
            if request.method == "notifications/cancelled" and isinstance(requested, str | int):
                self.cancel(requested)
            reply(None)
        elif request.method == "tools/call":
            self._begin_call(request, reply, send)
        else:
            reply({"id": request.id, **self._serve(request, self._methods.get(request.method, _reject_method))})

    def cancel(self, request_id: str | int) -> None:
        """Cancel a call if it is still pending."""
        if (call := self._calls.get(request_id)) is not None:
            call.cancel()

    @property
    def is_busy(self) -> bool:
        return bool(self._running)

    def _begin_call(self, request: Incoming, reply: Callable[[Object | None], None], send: Send) -> None:
        assert request.id is not None
        if len(self._running) >= MAX_OPEN:
            message = f"Too many calls in progress ({MAX_OPEN}). Try again when some have finished."
            reply(self._refuse_call(request, message))
            return
        may_wait = supports_tasks(request.params)
        call = self._calls[request.id] = ToolCall(
            _progress_reporter(request.params, send), math.inf if may_wait else CALL_SECONDS
        )
        call.reply = reply
        seconds, end = (TASK_SECONDS, self._make_task) if may_wait else (RESPONSE_TIMEOUT_SECONDS, self._time_out)
        call.timer = threading.Timer(seconds, end, (request, call))
        call.timer.daemon = True
        call.timer.start()
        running = self._threads.submit(copy_context().run, self._run_call, request, call)
        self._running.add(running)
        running.add_done_callback(self._running.discard)

    def _refuse_call(self, request: Incoming, message: str) -> Object:
        return {"id": request.id, **self._serve(request, lambda _: _tool_error(message))}

    def _time_out(self, request: Incoming, call: ToolCall) -> None:
        """Respond with an error to a call that has timed out, and cancel it."""
        with self._reply_lock:
            reply, call.reply = call.reply, None
        if reply is not None:
            message = f"The call timed out after {RESPONSE_TIMEOUT_SECONDS:g} seconds. Split up the work, or retry."
            reply(self._refuse_call(request, message))
            call.cancel()

    def _make_task(self, request: Incoming, call: ToolCall) -> None:
        """Turn a running call into a task, and respond with the task's handle."""
        assert request.id is not None
        with self._reply_lock:
            reply = call.reply
            if reply is None or call.cancelled.is_set():
                return
            call.reply = None
            self._unregister(request.id, call)
            task = self._tasks.begin(call)
        reply({"id": request.id, **self._serve(request, lambda _: {"resultType": "task", **task.view()})})

    def _resume_task(self, task_id: str, params: Object) -> McpTask | None:
        """Recreate the task for a program or job that a previous server process started."""
        name, ends_at = parse_task_id(task_id)
        started = self._tools.started_at(name)
        if started is None:
            return None
        call = ToolCall(lambda _: None, math.inf if ends_at is None else ends_at - time.time())
        call.is_unlimited = ends_at is None
        task = self._tasks.begin(call, started, task_id)
        waiting = Incoming("tools/call", given={**params, "name": "wait", "arguments": {"id": name}})
        self._threads.submit(
            copy_context().run, lambda: task.finish(self._serve(waiting, lambda params: self._call(params, call)))
        )
        return task

    def _check_revision(self, method: str, params: Object) -> bool:
        """Return whether the request uses the modern revision. Raises ``ProtocolError`` if it is invalid."""
        meta = params.get("_meta")
        fields = meta if isinstance(meta, dict) else {}
        requested = fields.get(VERSION_FIELD)
        if requested is None:
            if self._revision is None and method not in OLD_METHODS:
                raise ProtocolError(INVALID_PARAMS, f"_meta has no {VERSION_FIELD}, and initialize was not called")
            return False
        if not isinstance(requested, str):
            raise ProtocolError(INVALID_PARAMS, f"{VERSION_FIELD} must be a string")
        if requested != MODERN:
            versions = {"supported": [MODERN], "requested": shorten(requested)}
            raise ProtocolError(UNSUPPORTED_VERSION, "Unsupported protocol version", versions)
        if CAPABILITIES_FIELD not in fields:
            raise ProtocolError(INVALID_PARAMS, f"_meta has no {CAPABILITIES_FIELD}")
        if method in OLD_METHODS:
            _reject_method(params)
        return True

    def _serve(self, request: Incoming, serve: Callable[[Object], Object]) -> Object:
        """Run a method handler and return a response body with either ``result`` or ``error``."""
        method, params = request.method, request.params
        try:
            # Legacy clients reject these fields.
            kind = MODERN_FIELDS if self._check_revision(method, params) else {}
            return {"result": {**kind, **serve(params)}}
        except ProtocolError as protocol_error:
            return {"error": protocol_error.error}
        except BlixardError as error:
            return {"error": {"code": INTERNAL_ERROR, "message": str(error)}}
        except Exception:  # Catch everything, so that a failed request does not crash the server.
            logger.exception("%s failed", method)
            return {"error": {"code": INTERNAL_ERROR, "message": "internal error; see the server's stderr for details"}}

    def _run_call(self, request: Incoming, call: ToolCall) -> None:
        response = self._serve(request, lambda params: self._call(params, call))
        assert request.id is not None
        assert call.timer is not None
        call.timer.cancel()
        with self._reply_lock:
            reply, call.reply = call.reply, None
            self._unregister(request.id, call)
        if call.finish is not None:
            call.finish(response)
        elif reply is not None:
            reply(None if call.cancelled.is_set() else {"id": request.id, **response})

    def _unregister(self, request_id: str | int, call: ToolCall) -> None:
        if self._calls.get(request_id) is call:
            del self._calls[request_id]

    def _initialize(self, params: Object) -> Object:
        requested = params.get("protocolVersion")
        self._revision = requested if requested in LEGACY else LEGACY[0]
        return {
            "protocolVersion": self._revision,
            "capabilities": {"tools": {}},
            "serverInfo": INFO,
            "instructions": self._tools.instructions,
        }

    def _discover(self, params: Object) -> Object:
        del params
        return {
            "supportedVersions": [MODERN],
            "capabilities": {"tools": {}, **CAPABILITY},
            "_meta": {SERVER_FIELD: INFO},
            "instructions": self._tools.instructions,
            **CACHE,
        }

    def _list_tools(self, params: Object) -> Object:
        del params
        return {"tools": self._tools.describe(), **CACHE}

    def _call(self, params: Object, call: ToolCall) -> Object:
        name, arguments = params.get("name"), params.get("arguments") or {}
        if not isinstance(name, str) or name not in self._tools.names:
            raise ProtocolError(INVALID_PARAMS, f"unknown tool {_quote(name)}", {"tools": self._tools.names})
        try:
            return {"content": self._tools.call(name, arguments, call), "isError": False}
        except (BlixardError, OSError) as error:
            hint = getattr(error, "hint", None) or ""
            hint = hint.partition(f"; or, {WITHOUT_SANDBOX}")[0]  # An agent's code always needs a sandbox.
            message = shorten(str(error)) if isinstance(error, OSError) else str(error)
            return _tool_error(message + (f"\nWhat to do: {hint}" if hint else ""))


def _tool_error(message: str) -> Object:
    return {"content": [text_block(message)], "isError": True}


def invalid_request_reply(line: bytes, code: int, message: str) -> Object:
    """Return an error response for an invalid request, with its id if that can be recovered."""
    return _error(find_id(line), code, message)


def encode_message(message: Object | list[Object]) -> bytes:
    if isinstance(message, list):
        return msgspec.json.encode([{"jsonrpc": "2.0", **part} for part in message])
    return msgspec.json.encode({"jsonrpc": "2.0", **message})


def _progress_reporter(params: Object, send: Send) -> Callable[[str], None]:
    """Return a function that sends progress notifications if the request has a progress token."""
    meta = params.get("_meta")
    token = meta.get("progressToken") if isinstance(meta, dict) else None
    numbers = itertools.count(1)

    def report(message: str) -> None:
        if isinstance(token, str | int):
            progress = {"progressToken": token, "progress": next(numbers), "message": message}
            send({"method": "notifications/progress", "params": progress})

    return report


def _error(request_id: str | int | None, code: int, message: str) -> Object:
    known = {} if request_id is None else {"id": request_id}
    return {**known, "error": {"code": code, "message": shorten(message)}}


def _reject_method(params: Object) -> Object:
    del params
    raise ProtocolError(METHOD_NOT_FOUND, "method not found; this server only provides tools")
