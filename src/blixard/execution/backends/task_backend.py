"""Base class of backends that run each attempt in an asyncio task: slots, interrupts, timeouts and start retries.

A subclass defines how an attempt runs, and its ``TaskRunner`` how to stop it.
"""

from __future__ import annotations

import abc
import asyncio
import logging
import math
from collections import deque

import msgspec

from blixard.domain.job_io.job_call import JobReply
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.execution.backends.attempt import MAX_SPAWNS, Attempt, AttemptBackend
from blixard.execution.backends.contract import BackendSettings, Execution, OutcomeObserver, StopReason
from blixard.execution.backends.outcomes import (
    AttemptRefused,
    interrupted_outcome,
    lost_outcome,
    not_started_outcome,
    now,
)
from blixard.execution.backends.readiness import wait_for_first

logger = logging.getLogger(__name__)


class TaskAttempt(Attempt):
    """An attempt that runs in an asyncio task. ``stopped`` completes when the attempt is told to stop."""

    __slots__ = ("stopped",)
    runner: TaskRunner | None

    def __init__(self, execution: Execution, observer: OutcomeObserver, grace: float, disk_mb: int = 0) -> None:
        super().__init__(execution, observer, grace, disk_mb)
        self.stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def finish(self, outcome: Outcome) -> None:
        super().finish(outcome)
        self.runner = None  # The cycle would keep the job's arguments until a garbage collection, which is rare.


class TaskRunner(abc.ABC):
    """Base class of single-use runners. Implements ``JobProcess``."""

    is_single_use = True

    def __init__(self, attempt: TaskAttempt) -> None:
        self.attempt = attempt
        self.is_ending = self.has_ended = False
        self.head_since = math.inf
        self._loop = asyncio.get_running_loop()
        self._timers: list[asyncio.TimerHandle] = []
        self._clock: asyncio.TimerHandle | None = None

    @abc.abstractmethod
    def reply(self, attempt: Attempt, reply: JobReply) -> None: ...

    @abc.abstractmethod
    def terminate(self) -> None: ...

    @abc.abstractmethod
    def kill(self) -> None: ...

    def reclaim_unstarted(self) -> list[Attempt]:
        """Return an empty list, because no other attempt is queued in this process."""
        return []

    def start_timers(self) -> None:
        """Record that the job's code is running, and start its timeouts."""
        self.attempt.started_at = now()
        self.head_since = self._loop.time()
        self._schedule_check()

    def check_timeouts(self) -> None:
        """Check the timeouts and schedule the next check."""
        self.attempt.enforce_timeouts(self)
        self._schedule_check()

    def _schedule_check(self) -> None:
        due = self.attempt.next_check_time(self)
        if self._clock is not None:
            self._clock.cancel()
        self._clock = None if due is None or due == math.inf else self._loop.call_at(due, self.check_timeouts)

    def stop_timers(self) -> None:
        """Stop checking the timeouts. Idempotent, and safe to call before ``start_timers``."""
        for timer in (*self._timers, self._clock):
            if timer is not None:
                timer.cancel()
        self._timers.clear()
        self._clock = None


class TaskBackend(AttemptBackend[TaskAttempt]):
    """Implements ``BulkBackend`` except for ``info`` and ``start``. Attempts get slots in FIFO order."""

    start_errors: tuple[type[Exception], ...] = (OSError,)
    """Exceptions that ``run`` raises when a process or VM is lost. The attempt is retried if its code never started."""

    def __init__(self, settings: BackendSettings) -> None:
        super().__init__(settings)
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._busy = 0
        self._is_started = False

    @abc.abstractmethod
    async def run(self, attempt: TaskAttempt) -> Outcome:
        """Run the attempt and return its outcome after cleanup. Raises ``AttemptRefused`` and ``start_errors``."""

    async def stop(self) -> None:
        self._is_started = False
        for ref in list(self._attempts):
            self.interrupt(ref, StopReason.KILL)
        while self._tasks:
            await asyncio.wait(self._tasks)

    def submit(self, execution: Execution, observer: OutcomeObserver) -> None:
        if not self._is_started:
            observer.ended(not_started_outcome(StopReason.RELEASE))
            return
        attempt = TaskAttempt(execution, observer, self.settings.get_grace_period(execution), self.settings.disk_mb)
        self._attempts[execution.ref] = attempt
        task = asyncio.get_running_loop().create_task(self._run_attempt(attempt), name=execution.ref.job_id)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def interrupt(self, ref: AttemptRef, reason: StopReason) -> None:
        attempt = self._attempts.get(ref)
        if attempt is None:
            return
        runner = attempt.runner
        if runner is not None:
            runner.reclaim_unstarted()
        if runner is not None and (reason is StopReason.RELEASE or runner.has_ended):
            return
        attempt.stop(reason)
        if runner is not None:
            runner.check_timeouts()
        if not attempt.stopped.done():
            attempt.stopped.set_result(None)

    async def _run_attempt(self, attempt: TaskAttempt) -> None:
        outcome: Outcome | None = None
        try:
            outcome = await self._run_with_slot(attempt)
        except AttemptRefused as refusal:
            outcome = msgspec.structs.replace(refusal.outcome, finished_at=now())  # the outcome may be cached
        except Exception as error:  # The caller must get an outcome.
            logger.exception("failed to run %s", attempt.execution.ref)
            outcome = lost_outcome(f"the job could not be run: {error}", attempt.started_at)
        finally:
            if self._attempts.get(attempt.execution.ref) is attempt:
                del self._attempts[attempt.execution.ref]
            # There is no outcome if the event loop shuts down and cancels this task.
            attempt.finish(outcome or interrupted_outcome(OutcomeKind.LOST, None))

    async def _run_with_slot(self, attempt: TaskAttempt) -> Outcome:
        """Wait for a slot and run the attempt, retrying if it fails to start."""
        if not await self._acquire_slot(attempt):
            return attempt.build_stop_outcome(None)
        try:
            while attempt.ending is None:
                try:
                    return await self.run(attempt)
                except self.start_errors as error:
                    attempt.runner, attempt.start_error = None, str(error)
                if attempt.ending is None and attempt.started_at is not None:
                    return lost_outcome(attempt.start_error, attempt.started_at)
                attempt.spawns += not await self.wait_for_resources(attempt)
                if attempt.ending is None and attempt.spawns >= MAX_SPAWNS:
                    return lost_outcome(f"the job could not be started after {MAX_SPAWNS} tries: {attempt.start_error}")
            return attempt.build_stop_outcome(attempt.started_at)
        finally:
            self._busy -= 1
            self.on_slot_free()
            self._slots.notify_released()

    async def wait_for_resources(self, attempt: TaskAttempt) -> bool:
        """Back off during a shortage and return True. Return False if there is none or it has lasted too long."""
        running = [other.runner.head_since for other in self._attempts.values() if other.runner is not None]
        if not self._shortage.is_temporary(attempt.start_error, running):
            return False
        if self._shortage.is_prolonged:
            attempt.explain_shortage(self._shortage.notice)
        await asyncio.wait([attempt.stopped], timeout=self._shortage.backoff)
        return True

    # -- slots --------------------------------------------------------------------------------------------------------

    def busy_slots(self) -> int:
        return self._busy

    def wants_slot(self) -> bool:
        return bool(self._waiting)

    def on_slot_free(self) -> None:
        while self._waiting and self._slots.can_acquire(self):
            self._busy += 1
            self._waiting.popleft().set_result(None)

    async def _acquire_slot(self, attempt: TaskAttempt) -> bool:
        """Wait for a slot. Return False if the attempt is stopped first."""
        if not self._waiting and self._slots.can_acquire(self):
            self._busy += 1
            return True
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        await wait_for_first(turn, attempt.stopped)
        if not turn.done():
            self._waiting.remove(turn)
        return turn.done()
