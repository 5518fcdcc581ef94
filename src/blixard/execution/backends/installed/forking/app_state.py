"""Checks that a fork of an imported app behaves like a new process, and gives each fork its own state."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import io
import logging
import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from logging.handlers import TimedRotatingFileHandler

from blixard.execution.backends.fork_safety import ForkCheck, list_descriptors
from blixard.execution.backends.generators import (
    RandomInstanceMonitor,
    RandomStateMonitor,
    has_changed_numpy_generators,
    seed_generators,
)
from blixard.execution.backends.installed.forking.import_record import ImportRecord

EXPORT_SECONDS = 1.0
"""How long a fork waits for an export. One that takes longer is waiting for the network, and holds no global lock."""
_EXPORTERS = ("OtelBatch", "OtelPeriodicExportingMetricReader")
"""Prefixes of the names of OpenTelemetry's threads, which it restarts in a fork."""
_SENDERS = ("statsd.", "datadog.dogstatsd.", "loguru._file_sink")
"""Modules whose objects only send datagrams or append records, like log handlers."""
_TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


class AppState:
    """Create it before the event loop, and import the app within ``importing``."""

    def __init__(self, channel: socket.socket) -> None:
        self.record = ImportRecord()
        self._generators = RandomStateMonitor()
        self._instances = RandomInstanceMonitor()
        self._random_state: tuple[object, ...] | None = None
        # A ``sitecustomize`` module, as in OpenTelemetry's automatic instrumentation, has already run.
        self._opened_early = list_descriptors().keys() - {0, 1, 2, channel.fileno()}
        self._own: dict[int, str] = {}
        self._uses_loop = False
        self._timed_logs: list[TimedRotatingFileHandler] = []

    @contextlib.contextmanager
    def importing(self, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
        self._own = {
            number: target for number, target in list_descriptors().items() if number not in self._opened_early
        }
        self._check = ForkCheck()  # only now, since the loop may have mapped an io_uring
        asyncio.set_event_loop(None)
        references = sys.getrefcount(loop)
        asyncio.set_event_loop(loop)
        with self.record.recording(), self._generators, self._instances.recording():
            yield
        gc.unfreeze()  # The checks cannot see objects that the app has frozen.
        gc.collect()  # Garbage may hold connections, or refer to the loop.
        with contextlib.suppress(RuntimeError):  # ``asyncio.run`` leaves no current loop.
            references += asyncio.get_event_loop() is loop
        is_configured = loop.get_exception_handler() is not None or loop.get_task_factory() is not None
        self._uses_loop = is_configured or sys.getrefcount(loop) > references
        self._timed_logs = [each for each in gc.get_objects() if issubclass(type(each), TimedRotatingFileHandler)]
        if "random" in self._generators.seeded:
            self._random_state = random.getstate()

    def find_hazard(self) -> str | None:
        """Describe a side effect of the import that a fork would lose or share. Return None if there is none."""
        try:
            return self._find_hazard()
        except Exception as error:  # noqa: BLE001 -- it inspects arbitrary objects, and a new process always works
            return f"created something that cannot be checked ({error!r})"

    def _find_hazard(self) -> str | None:
        exporters = _list_exporters()
        hazard = self._find_open_file() or self._check.find_state_hazard(
            trust_native_code=True, restarted=exporters, generators=self._instances.list_handled()
        )
        for thread in threading.enumerate():
            if thread is not threading.current_thread() and thread not in exporters:
                return f"started a thread ({thread.name})"
        if hazard is not None:
            return hazard
        if self._uses_loop:
            return "kept or configured the event loop"
        if any(signal.getitimer(timer)[0] for timer in _TIMERS):
            return "set a timer"
        if not all(self._generators.seeded.values()):
            return "seeded a random number generator with a computed value"
        if has_changed_numpy_generators():
            return "used or restored a random number generator of NumPy"
        return self.record.find_hazard()

    def _find_open_file(self) -> str | None:
        logs = set(_list_log_descriptors())
        for descriptor, target in list_descriptors().items():
            if descriptor not in logs and target != self._own.get(descriptor, os.devnull):
                return f"left a file or connection open ({_find_peer(descriptor) or target})"
        return None

    def reseed(self) -> None:
        """Give a fork the random state that its own import would have produced."""
        seed_generators(self._generators.seeded)
        self._instances.reseed()
        if self._random_state is not None:
            random.setstate(self._random_state)  # Undo Python's reseeding after a fork.

    def reschedule_rotations(self) -> None:
        """Schedule each log's rotation as a new handler would. Otherwise, every fork would overwrite the backup."""
        for handler in self._timed_logs:
            try:
                written_at = os.stat(handler.baseFilename).st_mtime
            except OSError:
                written_at = time.time()
            handler.rolloverAt = handler.computeRollover(int(written_at))


def wait_for_exporters() -> None:
    """Wait until OpenTelemetry's threads are idle, because a lock that one of them holds stays locked in a fork."""
    deadline = time.monotonic() + EXPORT_SECONDS
    while not all(map(_is_waiting, _list_exporters())) and time.monotonic() < deadline:
        time.sleep(0.001)


def disconnect(descriptor: int) -> None:
    """Make a connection appear closed by its peer, only in this process, so that its pool opens another."""
    ours, peer = socket.socketpair()
    with ours, peer:
        os.dup2(ours.fileno(), descriptor, inheritable=False)


def _list_exporters() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith(_EXPORTERS)]


def _is_waiting(thread: threading.Thread) -> bool:
    frame = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 -- a documented function
    return frame is None or frame.f_code.co_qualname == "Condition.wait"


def _list_log_descriptors() -> Iterator[int]:
    """Yield the descriptors to which log handlers and StatsD clients only add whole records, as any process may."""
    objects = gc.get_objects()
    kinds = {id(type(each)): type(each) for each in objects}  # Hashing an arbitrary class may fail.
    senders = {key for key, kind in kinds.items() if _is_sender(kind)}
    for sender in (each for each in objects if id(type(each)) in senders):
        for name, value in getattr(sender, "__dict__", {}).items():
            if _is_log_file(name, value) or (type(value) is socket.socket and value.type == socket.SOCK_DGRAM):
                yield value.fileno()


def _is_sender(kind: type) -> bool:
    return issubclass(kind, logging.Handler) or str(getattr(kind, "__module__", "")).startswith(_SENDERS)


def _is_log_file(attribute: str, value: object) -> bool:
    """Return whether a sender's attribute is a file that is appended to, and flushed after each record."""
    if type(value) is not io.TextIOWrapper or value.closed:
        return False
    return getattr(value, "mode", "").startswith("a") and (attribute == "stream" or bool(value.line_buffering))


def _find_peer(descriptor: int) -> str | None:
    """Return the address to which a descriptor is connected, if any."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
        # With a default timeout, creating the object makes the descriptor non-blocking.
        undo.callback(os.set_blocking, descriptor, os.get_blocking(descriptor))
        connection = socket.socket(fileno=descriptor)
        undo.callback(connection.detach)
        peer = connection.getpeername()
        return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else str(peer)
    return None
