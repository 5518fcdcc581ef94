"""Kill jobs that would wait forever for an OOM-killed process, as ``multiprocessing.Pool`` does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from blixard.domain.lease import AttemptRef
from blixard.execution.backends.sandbox.cgroups import Cgroup
from blixard.execution.backends.sandbox.deadlock import DEADLOCK_CHECK_SECONDS, is_deadlocked

POLL_INTERVAL = 5.0
IDLE_SHARE = 0.01
"""CPU fraction below which a job counts as idle. A waiting pool uses a little CPU to poll its processes."""
_NOTICE = "one of the job's processes was killed at the memory limit, and the job has been idle since"


class MemoryMonitor:
    """Periodically checks the jobs that ``groups`` returns, while there are any. Bound to the running event loop."""

    def __init__(
        self,
        groups: Callable[[], Mapping[AttemptRef, Cgroup]],
        warn: Callable[[AttemptRef, str], None],
        end: Callable[[AttemptRef], None],
    ) -> None:
        self._groups = groups
        self._warn = warn
        self._end = end
        self._warned: set[AttemptRef] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._idle_since: dict[AttemptRef, tuple[float, float]] = {}
        """For each job that lost a process: when it became idle, and its CPU time at that point."""

    def resume(self) -> None:
        """Start the periodic checks if they are not running. Call this for every job."""
        if self._timer is None and self._groups():
            self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = None
        suspects = {ref: group for ref, group in self._groups().items() if group.was_oom_killed()}
        known, self._idle_since = self._idle_since, {}
        self._warned &= suspects.keys()
        now = asyncio.get_running_loop().time()
        for ref, group in suspects.items():
            used = group.cpu_seconds()
            since, used_before = known.get(ref, (now, used))
            if used - used_before > IDLE_SHARE * (now - since + POLL_INTERVAL):
                since, used_before = now, used
            self._idle_since[ref] = since, used_before
            if now - since < DEADLOCK_CHECK_SECONDS:
                continue
            if is_deadlocked(group.processes()):
                self._end(ref)
            elif ref not in self._warned:  # The job may have recovered and be sleeping or waiting for a service.
                self._warned.add(ref)
                self._warn(ref, _NOTICE)
        self.resume()
