"""Warn the jobs whose cgroups are at the process limit. RLIMIT_NPROC enforces it, but counts no refusals."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from blixard.domain.lease import AttemptRef
from blixard.execution.backends.limit_reports import PROCESS_NOTICE
from blixard.execution.backends.sandbox.cgroups import Cgroup

POLL_INTERVAL = 1.0


class ProcessMonitor:
    """Periodically checks the jobs that ``groups`` returns, while there are any. Bound to the running event loop."""

    def __init__(
        self, limit: int, groups: Callable[[], Mapping[AttemptRef, Cgroup]], warn: Callable[[AttemptRef, str], None]
    ) -> None:
        self._limit = limit
        self._groups = groups
        self._warn = warn
        self._warned: set[AttemptRef] = set()
        self._timer: asyncio.TimerHandle | None = None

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
        groups = self._groups()
        self._warned &= groups.keys()
        for ref, group in groups.items():
            if ref not in self._warned and group.count_threads() >= self._limit:
                self._warned.add(ref)
                self._warn(ref, PROCESS_NOTICE)
        self.resume()
