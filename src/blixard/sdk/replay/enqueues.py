"""Makes a workflow's enqueues outside steps commands in its journal, so that a replay does not repeat them."""

from __future__ import annotations

import hashlib
import threading

from blixard.job.hooks import IS_EXITING
from blixard.sdk.replay.attempt import IN_STEP
from blixard.sdk.replay.journal import ENQUEUE, Observation
from blixard.sdk.replay.loop import SCHEDULER
from blixard.sdk.replay.scheduler import WorkflowScheduler, block


class JournaledEnqueue:
    """One call. It counts as made once its transaction has committed; after a rollback, the replay makes it again."""

    def __init__(self, scheduler: WorkflowScheduler, name: str, arguments: bytes) -> None:
        self._scheduler = scheduler
        call = f"enqueue({name})"
        self._key = scheduler.number(ENQUEUE + hashlib.sha256(call.encode() + arguments).hexdigest()[:32])
        scheduler.changes.check_enqueue(self._key, call)
        block(scheduler.command(self._key, call))
        self.earlier_id = scheduler.journal.enqueued.get(self._key)

    def record_commit(self, job_id: str) -> None:
        if not self._scheduler.attempt.is_over:  # Middleware may commit after the code has ended.
            self._scheduler.journal.observe(self._key, Observation(data=job_id.encode()))
            self._scheduler.flush()


def begin_enqueue(scheduler: WorkflowScheduler, name: str, arguments: bytes) -> JournaledEnqueue | None:
    """Record a call, or return None if it is made by a step or by middleware."""
    attempt = scheduler.attempt
    has_context = SCHEDULER.get() is not None or threading.current_thread() is attempt.thread
    is_in_step = IN_STEP.get() if has_context else bool(scheduler.running_steps)
    if is_in_step or IS_EXITING.get() or not attempt.is_in_code:
        return None
    return JournaledEnqueue(scheduler, name, arguments)
