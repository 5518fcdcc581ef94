"""Decides when the fake clock of ``inline`` skips ahead, and how far."""

from __future__ import annotations

import time
from collections.abc import Iterable

import msgspec

from blixard.domain.clock import to_microseconds
from blixard.domain.job_io.workflow_call import Suspension, WorkflowCall
from blixard.domain.step import NEVER, Pause, StepAnswer, StepKind
from blixard.protocol.jobs import JobView
from blixard.testing.clock import FakeClock


class InlineTime:
    """Follows what suspended jobs wait for. The keywords are those of ``inline``."""

    def __init__(self, clock: FakeClock, *, advance_clock: bool, time_out_waits: bool) -> None:
        self.clock = clock
        self.until: int | None = None
        """The time to which the test is advancing the clock, if it is."""
        self._is_automatic = advance_clock
        self._times_out_waits = time_out_waits
        self._listening: dict[str, set[int]] = {}
        """The positions of each job's open waits. The clock is not advanced for them, since the test may signal."""
        self._racing: set[str] = set()
        """Workflows waiting for children or a timer. Meanwhile, the time that jobs really take advances the clock."""
        self._claimed_at = 0.0

    def record_claim(self, job_id: str) -> None:
        self._listening.pop(job_id, None)
        self._racing.discard(job_id)
        self._claimed_at = time.monotonic()

    def record_call(self, job_id: str, kind: str, payload: bytes, reply: bytes) -> None:
        if kind == StepKind.WAIT and not msgspec.json.decode(reply, type=StepAnswer).is_over:
            self._listening.setdefault(job_id, set()).add(msgspec.json.decode(payload, type=Pause).position)
        if kind == WorkflowCall.SUSPEND:
            until = msgspec.json.decode(payload, type=Suspension)
            self._listening.get(job_id, set()).intersection_update(until.steps)
            if until.ids and until.wake_at:
                self._racing.add(job_id)

    def record_end(self, job_id: str) -> None:
        if self._is_automatic and self._racing - {job_id}:
            self.clock.advance(time.monotonic() - self._claimed_at)

    def skip(self, pending: Iterable[JobView], allowed_at: Iterable[int], *, is_test_waiting: bool) -> bool:
        """Advance the clock to the next time at which a job may start, or return False if there is none.

        ``allowed_at`` has the times at which rate limits admit further jobs.
        """
        now = self.clock.now()
        jobs = {job.id: job for job in pending}
        self._racing &= jobs.keys()
        # A workflow that waits only for its children is never due.
        due = {job.id: at for job in jobs.values() if now <= (at := to_microseconds(job.run_at)) < NEVER}
        if self.until is not None:
            times = [at for at in (*due.values(), *allowed_at) if at < self.until]
        elif not self._is_automatic:
            times = []
        elif is_test_waiting:
            timers = (at for job_id, at in due.items() if self._times_out_waits or not self._listening.get(job_id))
            times = [*timers, *allowed_at]
        else:
            resuming = {job_id for job_id in due if jobs[job_id].attempt and not self._listening.get(job_id)}
            # A child may be waiting for the test, so its workflow's timer alone does not advance the clock.
            times = [due[job_id] for job_id in resuming] if resuming - self._racing else []
        if times:
            self.clock.advance((max(0, min(times) - now) + 1) / 1e6)
        return bool(times)
