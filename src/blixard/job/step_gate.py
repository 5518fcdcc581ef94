"""Stops a loop between two steps when its worker shuts down, so that no step is killed halfway."""

from __future__ import annotations

import signal
import sys
import threading
import time

from blixard.domain.step import StepRecord
from blixard.job.calls import JobCallSender

MARGIN_SECONDS = 0.5
"""The time that is reserved for storing a step's result."""


class StepGate:
    """Holds back a step that would probably outlast the grace period, until the worker kills and requeues the job.

    A step's ``path`` consists of the steps around it and the step itself.
    """

    def __init__(self, calls: JobCallSender) -> None:
        self._calls = calls
        self._longest: dict[str, float] = {}

    def record_duration(self, name: str, seconds: float) -> None:
        self._longest[name] = max(seconds, self._longest.get(name, 0.0))

    def enter(self, path: tuple[StepRecord, ...]) -> None:
        """Return if a step may start. Blocking an event loop would interrupt the steps of its other tasks."""
        if self._is_closed(path) and not _is_loop_running():
            threading.Event().wait()

    async def enter_async(self, path: tuple[StepRecord, ...]) -> None:
        """Return if a step may start, and otherwise let only the other tasks continue."""
        if self._is_closed(path):
            await _wait_for_kill()

    def _is_closed(self, path: tuple[StepRecord, ...]) -> bool:
        shutdown = self._calls.shutdown
        if shutdown is None or len(path) > 1 or path[0].name not in self._longest:
            return False
        kill_at, grace = shutdown
        needed = 2 * self._longest[path[0].name] + MARGIN_SECONDS
        return kill_at - time.monotonic() < min(needed, grace / 2) and _can_pause()


def _can_pause() -> bool:
    """Return False if an alarm or another thread or task could mistake the pause for a step that has timed out."""
    import asyncio  # Imported lazily, like the next module: synchronous jobs need it only at a shutdown.

    from blixard.job.interruptions import RUNNING

    job = RUNNING.get()
    own_thread = threading.main_thread().ident if job is None else job.thread
    if threading.get_ident() != own_thread or signal.getitimer(signal.ITIMER_REAL)[0]:
        return False
    if not _is_loop_running():
        return True
    return len(asyncio.all_tasks()) == 1 if job is None else job.is_in_main_task()


async def _wait_for_kill() -> None:
    import asyncio  # Imported lazily, like the next module: synchronous jobs do not need it.

    from blixard.job.interruptions import get_interruption

    while True:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if get_interruption() is not None:  # The job's own timeout around the step must not make it fail.
                raise


def _is_loop_running() -> bool:
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None  # noqa: SLF001 -- exported, and does not raise
