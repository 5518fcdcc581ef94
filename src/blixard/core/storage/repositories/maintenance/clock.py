"""Stored times that a step of the clock has left in the future or the past."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.clock import Clock
from blixard.domain.job_limits import LimitRule, token_bucket

STRETCH = 5_000
"""The jobs that one statement reads."""


class Rewind(msgspec.Struct, frozen=True, kw_only=True):
    """Adds ``size`` to the delays that were stamped from ``since`` to ``until``. A positive size undoes a rewind.

    The clock was set to ``at``. A stamp between then and now, or within ``margin`` of that period, may be from the
    corrected clock, so its job stays. So does a sleep from before ``sleeps_since``. All values are in microseconds.
    """

    since: int
    sleeps_since: int
    until: int
    size: int
    at: int
    margin: int

    def build_params(self, now: int) -> Params:
        return {
            "since": self.since - self.margin,
            "until": self.until,
            "earliest": self.at - self.margin,
            "latest": now + self.margin,
        }


class ClockRepository(Repository):
    async def find_last_write(self) -> int:
        """Return when a job last changed or a worker last left, or 0."""
        return as_int((await self._database.read(self._sql["find_last_write"]))[0][0])

    async def move_times(self, since: int, until: int, size: int) -> None:
        """Add ``size`` to the times of jobs within a period, and to the ends of the delays that began in it.

        Reads all jobs. Idempotent if the period is shorter than ``size``.
        """
        period = {"since": since, "until": until}
        async for stretch in self._iter_stretches():
            if rows := await self._database.read(self._sql["list_jobs_changed_in_doubt"], {**period, **stretch}):
                params: Params = {**period, "size": size, "seqs": encode([seq for (seq,) in rows])}
                writes = [(self._sql["move_job_times"], params), (self._sql["move_step_times"], params)]
                await self._database.transaction(writes)

    async def rewind_delays(self, rewind: Rewind, clock: Clock) -> None:
        """Move the ends of delays, retries and sleeps. Reads all jobs, and is idempotent."""
        sleeps = {"sleeps_since": rewind.sleeps_since - rewind.margin}
        async for stretch in self._iter_stretches():
            selection = {**rewind.build_params(clock.now()), **sleeps, **stretch}
            if rows := await self._database.read(self._sql["list_jobs_to_rewind"], selection):
                now = clock.now()
                jobs: Params = {**rewind.build_params(now), "seqs": encode([seq for (seq,) in rows])}
                move: Params = {**jobs, **sleeps, "size": rewind.size}
                writes = [(self._sql["rewind_jobs"], move), (self._sql["rewind_steps"], move)]
                await self._database.transaction([*writes, (self._sql["stamp_rewound_jobs"], {**jobs, "now": now})])
        now = clock.now()
        await self._database.write(self._sql["rewind_webhooks"], {"now": now, "latest": now + rewind.margin})

    async def _iter_stretches(self) -> AsyncIterator[Params]:
        after = 0
        while ends := await self._database.read(self._sql["end_of_job_stretch"], {"after": after, "limit": STRETCH}):
            last = as_int(ends[0][0])
            yield {"after": after, "last": last}
            if last - after < STRETCH:  # New jobs must not keep the loop going.
                return
            after = last

    async def clamp_buckets(self, now: int, latest: int) -> None:
        """Make the token buckets of limits and quotas empty at ``now`` if they would be overdrawn at ``latest``."""
        for (limit_id,) in await self._database.read(self._sql["list_overdrawn_limits"], {"latest": latest}):
            await self._database.write(self._sql["clamp_limit"], {"id": limit_id, "now": now})
        quotas = await self._database.read(self._sql["list_submission_buckets"], {"latest": latest})
        for namespace, rate, full_at in quotas:
            bucket = token_bucket(LimitRule(rate=as_optional_text(rate)))
            refill_time = bucket.burst * bucket.interval
            if as_int(full_at) > latest + refill_time:
                params: Params = {"namespace": namespace, "full_at": now + refill_time}
                await self._database.write(self._sql["clamp_submission_bucket"], params)

    async def list_schedules_ahead(self, latest: int) -> list[tuple[str, str]]:
        """Return the namespace and name of each active schedule that fired or changed after ``latest``."""
        rows = await self._database.read(self._sql["list_schedules_ahead"], {"latest": latest})
        return [(as_text(namespace), as_text(name)) for namespace, name in rows]
