"""The MCP tasks extension: a slow call returns a handle, which the client polls for the result."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Callable

from blixard.domain.identifiers.ids import new_id
from blixard.server.mcp.messages import INVALID_PARAMS, MISSING_CAPABILITY, Object, ProtocolError, ToolCall

EXTENSION = "io.modelcontextprotocol/tasks"
CAPABILITY: Object = {"extensions": {EXTENSION: {}}}
CAPABILITIES_FIELD = "io.modelcontextprotocol/clientCapabilities"
POLL_MILLISECONDS = 2_000
MAX_TASKS = 100
"""Maximum number of tasks, including finished ones whose results are still available."""


class McpTask:
    """A task, which takes its id from the program or job that its call waits for. ``created`` defaults to now."""

    def __init__(self, call: ToolCall, created: dt.datetime | None = None) -> None:
        self.id = call.subject or new_id("task")
        if call.wait_ends_at is not None:  # A program may have several waits, but a finished task must stay finished.
            self.id += f"@{int(call.wait_ends_at * 1000)}"
        self.call = call
        self._created = _format_time(created or _now())
        self._ended: str | None = None
        self._end: Object = {}
        """The response body of the call, with either ``result`` or ``error``."""

    @property
    def is_finished(self) -> bool:
        return self._ended is not None

    def finish(self, end: Object) -> None:
        self._end, self._ended = end, _format_time(_now())

    def view(self) -> Object:
        end = self._end
        if not self.is_finished:
            status = "working"
        elif self.call.cancelled.is_set():
            status, end = "cancelled", {}
        else:
            status = "completed" if "result" in end else "failed"
        message = {} if self.call.message is None else {"statusMessage": self.call.message}
        times = {"createdAt": self._created, "lastUpdatedAt": self._ended or _format_time(_now()), "ttlMs": None}
        return {"taskId": self.id, "status": status, **times, "pollIntervalMs": POLL_MILLISECONDS, **message, **end}


class Tasks:
    """The task registry. ``resume`` recreates a task from a previous server process, or returns None."""

    def __init__(self, resume: Callable[[str, Object], McpTask | None]) -> None:
        self._tasks: dict[str, McpTask] = {}
        self._resume = resume

    def begin(self, call: ToolCall, created: dt.datetime | None = None, task_id: str = "") -> McpTask:
        """Create a task for a call. Must not be called concurrently."""
        task = McpTask(call, created)
        task.id = task_id or task.id
        self._tasks.pop(task.id, None)
        if len(self._tasks) >= MAX_TASKS:
            del self._tasks[next(known.id for known in self._tasks.values() if known.is_finished)]
        self._tasks[task.id] = task
        call.finish = task.finish
        return task

    def get(self, params: Object) -> Object:
        return self._find(params).view()

    def cancel(self, params: Object) -> Object:
        task = self._find(params)
        if not task.is_finished:
            task.call.cancel()
        return {}

    def update(self, params: Object) -> Object:
        """Accept input and ignore it, since no task requests any."""
        self._find(params)
        return {}

    def detach_all(self) -> None:
        """Stop waiting, but leave programs and jobs running so that the next server process can find them."""
        for task in list(self._tasks.values()):
            task.call.detach()

    def _find(self, params: Object) -> McpTask:
        if not supports_tasks(params):
            missing = {"requiredCapabilities": CAPABILITY}
            raise ProtocolError(MISSING_CAPABILITY, f"the request does not declare the extension {EXTENSION}", missing)
        task_id = params.get("taskId")
        task = (self._tasks.get(task_id) or self._resume(task_id, params)) if isinstance(task_id, str) else None
        if task is None:
            raise ProtocolError(
                INVALID_PARAMS, f"task {task_id!r} not found; programs are stopped when their sandbox pauses"
            )
        return task


def parse_task_id(task_id: str) -> tuple[str, float | None]:
    """Return a task's program or job, and for a call of ``wait``, the Unix time at which it ends."""
    parts = re.fullmatch(r"(.+)@([0-9]{1,15})", task_id)
    return (task_id, None) if parts is None else (parts[1], int(parts[2]) / 1000)


def supports_tasks(params: Object) -> bool:
    """Return whether the request declares support for the tasks extension."""
    found: object = params
    for key in ("_meta", CAPABILITIES_FIELD, "extensions"):
        found = found.get(key) if isinstance(found, dict) else None
    return isinstance(found, dict) and EXTENSION in found


def _now() -> dt.datetime:
    return dt.datetime.now(dt.UTC)


def _format_time(time: dt.datetime) -> str:
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
