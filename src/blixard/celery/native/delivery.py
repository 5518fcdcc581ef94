"""A claimed job, and the outcomes that its task can give it."""

from __future__ import annotations

import enum
import threading
import time
import uuid
from collections.abc import Callable
from typing import Protocol

import msgspec
from kombu.transport.virtual import Channel

from blixard.celery.history import POSTPONED, REQUEUED, History
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind

MAX_TEXT_LENGTH = 4000
RELEASED = Outcome(kind=OutcomeKind.RELEASED)
CANCELLED = Outcome(kind=OutcomeKind.CANCELLED)
INTERRUPTED = Outcome(
    kind=OutcomeKind.RELEASED,
    error=AttemptError(type="WorkerStopped", message="the worker stopped the task, or stopped during it"),
)


class Phase(enum.Enum):
    WAITING = enum.auto()
    STORING = enum.auto()
    """The task may have been admitted and its start stored, but the pool does not run it yet."""
    DISPATCHED = enum.auto()
    RUNNING = enum.auto()


class Holder(Protocol):
    """The session that holds a delivery's lease."""

    channel: Channel
    call_soon: Callable[..., object]

    @property
    def is_leased(self) -> bool: ...
    async def admit(self, delivery: Delivery) -> bool: ...
    def write_log(self, delivery: Delivery, data: bytes) -> None: ...
    def report_start(self, delivery: Delivery) -> None: ...
    def report_end(self, delivery: Delivery) -> None: ...


class Delivery:
    """A job stays leased until its task ends. An early acknowledgement only frees a place for prefetching."""

    def __init__(self, session: Holder, ref: AttemptRef, queue: str, *, is_strict: bool) -> None:
        self.session = session
        self.ref = ref
        self.queue = queue
        self.tag = uuid.uuid4().hex
        self.task_name = ""
        self.task_id = ""
        self.history = History()
        self.phase = Phase.WAITING
        self.is_strict = is_strict
        """Whether a limit forbids the task to outlive its lease."""
        self.acks_late = False
        self.is_buffered = False
        """Whether the task's own ``Strategy`` has the message, and may run it without asking."""
        self.is_acknowledged: Callable[[], bool] = lambda: False
        self._is_recalled = False
        self.was_started = False
        """Whether an interrupted attempt has stored the task's start."""
        self.was_retried = False
        """Whether that attempt has sent the task's retry."""
        self.started_at: int | None = None
        self.output_bytes = 0
        self.outcome: Outcome | None = None
        self.interrupt: Callable[[Outcome], None] | None = None
        """Stops the task and gives its job this outcome. It is None until Celery has made a request."""
        self.stop_reason = "its lease is ending"
        """What the log says if the task is stopped without a cancellation."""
        self._dispatch_lock = threading.Lock()

    @property
    def is_prefetched(self) -> bool:
        return self.outcome is None and (self.acks_late or self.phase is Phase.WAITING)

    @property
    def needs_lease(self) -> bool:
        return self.acks_late or self.is_strict

    def dispatch(self) -> bool:
        """Reserve the task for the pool. Return False if its job has an outcome already."""
        with self._dispatch_lock:
            if self.outcome is not None:
                return False
            self.phase = Phase.DISPATCHED
            return True

    def recall(self) -> None:
        """Release the task if it is still waiting. A buffered one is released only when it leaves the buffer."""
        with self._dispatch_lock:
            self._is_recalled = True
            if self.phase is Phase.WAITING and not self.is_buffered:
                self.release()

    def set_buffered(self, is_buffered: bool) -> None:
        with self._dispatch_lock:
            self.is_buffered = is_buffered
        if self._is_recalled:
            self.recall()

    def join_batch(self) -> bool:
        """Return whether a buffered message may still run. A pause releases it now, unless it is acknowledged."""
        if self._is_recalled and not self.is_acknowledged():
            self.release()
        return self.outcome is None or self.outcome.kind not in {OutcomeKind.CANCELLED, OutcomeKind.RELEASED}

    def start(self) -> None:
        self.phase = Phase.RUNNING
        self.started_at = get_time()
        self.session.call_soon(self.session.report_start, self)

    def finish(self, outcome: Outcome) -> None:
        """Report the first outcome. Any thread may call this."""
        if self.outcome is None:
            self.outcome = msgspec.structs.replace(outcome, started_at=self.started_at, finished_at=get_time())
            self.session.call_soon(self._report)

    def _report(self) -> None:
        self.session.report_end(self)  # Another session may have taken over by now.

    def release(self) -> None:
        """Return a task that has not run. Requeuing it makes the next attempt disregard a stored start."""
        is_stored = self.phase is not Phase.WAITING and not self.acks_late
        self.finish(make_requeued("the worker stopped before the task started") if is_stored else RELEASED)

    def stop(self, outcome: Outcome) -> None:
        if self.outcome is None and self.interrupt and self.phase in {Phase.DISPATCHED, Phase.RUNNING}:
            self.interrupt(outcome)
        else:
            self.finish(outcome)


def get_time() -> int:
    return time.time_ns() // 1000


def make_completed(text: object) -> Outcome:
    result = None if text is None else _shorten(str(text))
    return Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(msgspec.json.encode(result)))


def make_failed(error: BaseException, traceback: str | None = None) -> Outcome:
    try:
        message = str(error)
    except Exception:  # noqa: BLE001 -- the task's own ``__str__``
        message = ""
    details = AttemptError(
        type=type(error).__name__,
        message=_shorten(message),
        traceback=traceback and _shorten(traceback[-MAX_TEXT_LENGTH:]),
        retryable=False,
    )
    return Outcome(kind=OutcomeKind.FAILED, error=details)


def make_requeued(reason: str, delay: float = 0.0, kind: str = REQUEUED) -> Outcome:
    details = AttemptError(type=kind, message=_shorten(reason), retry_after=delay, classes=(POSTPONED,))
    return Outcome(kind=OutcomeKind.FAILED, error=details)


def _shorten(text: str) -> str:
    return text[:MAX_TEXT_LENGTH].encode(errors="replace").decode()
