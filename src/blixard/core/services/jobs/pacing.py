"""Divide a bulk operation into commits, which are small and spaced out while jobs are being submitted."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Sequence

from blixard.core.services.core import Core
from blixard.core.storage.database import CheckpointingDatabase
from blixard.domain.rules.limits import MAX_BULK_COMMIT_JOBS, MIN_BULK_COMMIT_JOBS

QUIET_SECONDS = 5.0
"""A store without a new job for this long has no submissions to protect."""
SLICE_SECONDS = 0.002
SLICE_FACTOR = 1.25
"""A commit may take ``SLICE_SECONDS``, or this many times as long as the fastest one if that is more.

Most of a cluster's commit is replication, which smaller slices would only repeat more often.
"""
GROWTH = 1.2
REST_FACTOR = 2.0
LONGEST_REST_SECONDS = 0.004
JOBS_PER_CHECKPOINT = 40


class Pacer:
    """Keeps bulk operations and searches from delaying submissions."""

    def __init__(self, core: Core) -> None:
        self._jobs = core.repositories.jobs
        self._database = core.database
        self._clock = core.clock

    async def pace(self, namespace: str, jobs: Sequence[str]) -> AsyncIterator[Sequence[str]]:
        """Yield the jobs in slices. The caller changes each slice in one commit, whose duration sizes the next."""
        size = float(MIN_BULK_COMMIT_JOBS)
        fastest = math.inf
        done = checkpointed = 0
        while done < len(jobs):
            is_busy = await self._is_busy()
            page = jobs[done : done + (int(size) if is_busy else MAX_BULK_COMMIT_JOBS)]
            part = (await self._jobs.divide(namespace, page))[0]
            started = self._clock.monotonic()
            yield part
            done += len(part)
            if not is_busy:
                continue
            seconds = self._clock.monotonic() - started
            fastest = min(fastest, seconds)
            is_short = seconds < max(SLICE_SECONDS, SLICE_FACTOR * fastest)
            size = min(size * GROWTH, MAX_BULK_COMMIT_JOBS) if is_short else max(size / GROWTH, MIN_BULK_COMMIT_JOBS)
            if done - checkpointed >= JOBS_PER_CHECKPOINT and isinstance(self._database, CheckpointingDatabase):
                # Left to the writer, thousands of scattered pages would be copied at once while all writes wait.
                await self._database.checkpoint_concurrently()
                checkpointed = done
            await self.rest(seconds)

    async def rest(self, worked: float) -> None:
        """Leave the disk and the processors to submissions, if there are any, after ``worked`` seconds of work."""
        if await self._is_busy():
            await asyncio.sleep(min(REST_FACTOR * worked, LONGEST_REST_SECONDS))

    async def _is_busy(self) -> bool:
        """Return whether jobs are arriving. The store also knows those that other nodes and processes receive."""
        submitted_at = await self._jobs.get_last_submission_time()
        return self._clock.now() - submitted_at < QUIET_SECONDS * 1e6
