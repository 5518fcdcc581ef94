"""What runs beside a task, in its own process or thread: the protection of chords, and the copying of its log."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Callable
from typing import Any  # Celery has no type annotations.

from celery import Task, _state, signals

from blixard.celery import chords, server_waits
from blixard.celery.broker import is_process_in_task
from blixard.celery.history import History
from blixard.celery.native import descendants
from blixard.celery.native.registry import WORKERS
from blixard.celery.sending import REPEATS_SINCE
from blixard.system.platforms import IS_MACOS

HISTORY_PROPERTY = "blixard_history"
"""A property of a repeated task's request. Unlike a header, it does not spread to the task's retries."""
MAX_RECORD_BYTES = 64 * 1024
SEND_SECONDS = 1.0
_FORMATTER = logging.Formatter("%(levelname)s %(name)s: %(message)s")
_IGNORED_LOGGERS = ("celery.app.trace", "blixard")
"""The job has the task's outcome already."""


def describe_history(history: History, since: float) -> dict[str, object]:
    return {"since": since, "created_at": history.created_at, "is_redelivered": history.is_redelivered}


class LogPipe:
    """Passes the log records of tasks to the client's thread of the worker's main process."""

    def __init__(self, on_record: Callable[[str, bytes], None]) -> None:
        self._on_record = on_record
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._sockets: tuple[socket.socket, socket.socket] | None = None

    def allow_forks(self) -> None:
        self._sockets = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._sockets[0].setblocking(False)
        self._sockets[1].settimeout(SEND_SECONDS)
        if IS_MACOS:  # By default, it refuses a datagram above 2 KiB, and queues only 4 KiB.
            self._sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * MAX_RECORD_BYTES)
            self._sockets[1].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MAX_RECORD_BYTES)

    def listen(self) -> None:
        self._loop = asyncio.get_running_loop()
        if self._sockets:
            self._loop.add_reader(self._sockets[0], self.drain)

    def drain(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._sockets:
                tag, _, data = self._sockets[0].recv(2 * MAX_RECORD_BYTES).partition(b" ")
                self._on_record(tag.decode(), data)

    def close(self) -> None:
        if self._sockets and self._loop:
            self._loop.remove_reader(self._sockets[0])
        for each in self._sockets or ():
            each.close()
        self._sockets = None

    def write(self, tag: str, data: bytes) -> None:
        if self._pid == os.getpid() and self._loop:
            self._loop.call_soon_threadsafe(self._on_record, tag, data)
        elif self._sockets:
            with contextlib.suppress(OSError):  # The worker's own log still has the record.
                self._sockets[1].send(b"%s %s" % (tag.encode(), data))


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        task = _state.get_current_worker_task()
        if task is None or record.name.startswith(_IGNORED_LOGGERS):
            return
        tag = (task.request.properties or {}).get("delivery_tag")
        # Celery's handlers report malformed records. Logging an error here would recurse.
        with contextlib.suppress(Exception):
            text = record.getMessage() if record.name == "celery.redirected" else _FORMATTER.format(record)
            data = text.encode(errors="replace")[:MAX_RECORD_BYTES] + b"\n"
            for worker in WORKERS:
                if tag and worker.controller.hostname == task.request.hostname:
                    worker.write_log(tag, data)


_handler = _Handler()


@signals.task_prerun.connect
def _prepare(task: Task, **_: Any) -> None:
    request = task.request
    if request.is_eager or not WORKERS:
        return
    if all(worker.pid != os.getpid() for worker in WORKERS):
        descendants.mark_process()
        server_waits.start_task()
        is_process_in_task.set()
    # Celery replaces the handlers when it sets up logging, which each process may do again.
    for logger in (logging.getLogger(), logging.getLogger("celery.task"), logging.getLogger("celery")):
        if logger.handlers and (logger.parent is None or not logger.propagate):
            logger.addHandler(_handler)
    described = (request.properties or {}).get(HISTORY_PROPERTY) or {}
    REPEATS_SINCE.set(described.get("since"))
    history = History(described.get("created_at"), is_redelivered=described.get("is_redelivered", False))
    if task.acks_late and request.chord:
        chords.protect(task, request, history)


@signals.task_postrun.connect
def _clean_up(task: Task, **_: Any) -> None:
    if not task.request.is_eager:
        is_process_in_task.clear()
