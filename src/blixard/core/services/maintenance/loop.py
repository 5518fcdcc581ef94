"""The maintenance loop, which runs in the process that holds the maintenance lock."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar, runtime_checkable

import msgspec

from blixard.core.services.changes import ChangeNotifier
from blixard.core.services.maintenance.config import MaintenanceConfig
from blixard.core.services.maintenance.expirer import Expirer
from blixard.core.services.maintenance.history_aggregator import HistoryAggregator
from blixard.core.services.maintenance.problem_finder import ProblemFinder
from blixard.core.services.maintenance.pruner import BLOB_GRACE_SECONDS, UNUSED_GRACE_SECONDS, Pruner, UnusedBlobs
from blixard.core.services.maintenance.rescuer import Rescuer
from blixard.core.services.maintenance.webhook_sender import WebhookSender
from blixard.domain.clock import Clock
from blixard.errors import Conflict, Unavailable
from blixard.system.locks import FileLock
from blixard.telemetry import Logger, LogThrottle

MIN_SLEEP_SECONDS = 0.02
"""Minimum delay between passes, and between lookups of the next due time."""
POLL_BACKOFF_FACTOR, MAX_POLL_BACKOFF = 50, 0.1
"""After a slow lookup of the next due time, wait this many times as long, up to the maximum in seconds."""


class Work(Protocol):
    """The work that a pass performs."""

    async def run_once(self) -> dict[str, int]:
        """Work in bounded steps and return counters. Only a background pass may take any number of steps."""


@runtime_checkable
class TimedWork(Protocol):
    """``Work`` that is due at known times."""

    async def next_at(self) -> int | None:
        """Return the next due time in microseconds, or None if there is none."""


class FunctionWork(msgspec.Struct, frozen=True):
    """Adapts a function to ``Work``."""

    run_once: Callable[[], Awaitable[dict[str, int]]]


async def noop() -> dict[str, int]:
    """Do nothing. This is the ``if_unchanged`` hook of a pass that depends only on the store."""
    return {}


class Pass(msgspec.Struct, frozen=True):
    """A unit of ``Work`` and the rules for when it runs."""

    work: Work | FunctionWork
    if_unchanged: Callable[[], Awaitable[dict[str, int]]] | None = None
    """Called instead of ``work`` while the store is unchanged and nothing is due. None runs ``work`` regardless."""
    every: float = 0.0
    """Seconds between runs. With 0, the pass runs on every iteration of the loop."""
    leader_only: bool = True
    """Whether only the cluster leader runs the pass. Otherwise every node runs it locally."""
    before_claims: bool = False
    """Whether the pass can make jobs claimable, in which case ``Maintenance.run_once`` also runs it."""
    in_background: bool = False
    """Whether the pass runs as a background task. At most one run is active at a time."""
    is_held: Callable[[], Awaitable[bool]] | None = None
    """While this returns true, the pass is skipped and its due times are ignored."""

    async def may_run(self) -> bool:
        return self.is_held is None or not await self.is_held()


W = TypeVar("W")


class Maintenance:
    """Runs the maintenance passes until stopped. Other processes wait for the lock.

    In a cluster, the passes that maintain shared data run only on the leader. Losing leadership during a pass is
    harmless: every statement checks its preconditions, and the new leader restarts the lease timers. Each node deletes
    its own copies of blobs.
    """

    def __init__(
        self,
        passes: list[Pass],
        changes: ChangeNotifier,
        clock: Clock,
        config: MaintenanceConfig,
        lock_path: Path | None,
        is_leader: Callable[[], Awaitable[bool]],
    ) -> None:
        self._passes = passes
        # Computed once, because isinstance() with a protocol is slow and this list is used after every change.
        self._timed = [(task_pass, task_pass.work) for task_pass in passes if isinstance(task_pass.work, TimedWork)]
        self._rescuer = self.find(Rescuer)
        self._pruner = self.find(Pruner)
        self._aggregator = self.find(HistoryAggregator)
        self._finder = self.find(ProblemFinder)
        self._sender = self.find(WebhookSender)
        self._changes = changes
        self._clock = clock
        self._config = config
        self._lock_path = lock_path
        self._is_leader = is_leader
        self._was_leader = False
        self._has_failed = False
        self._log_throttle = LogThrottle(clock.monotonic)
        self._is_unchanged = False
        self._last_generation: int | None = None
        """The change generation at the last run of the passes, or None to force them to read the store."""
        self._due_generation: int | None = None
        self._next_due: int | None = None
        self._next_runs = {task_pass: clock.monotonic() + task_pass.every for task_pass in passes if task_pass.every}
        self._background_tasks: dict[Pass, asyncio.Task[None]] = {}
        self._log = Logger("maintenance")
        self.counts: dict[str, int] = {}

    def find(self, kind: type[W]) -> W:
        """Return the work object of the given type."""
        return next(task_pass.work for task_pass in self._passes if isinstance(task_pass.work, kind))

    async def run(self, stop: asyncio.Event) -> None:
        """Acquire the lock, then run passes until ``stop`` is set. A failed pass is retried on the next iteration."""
        lock = await self._acquire_lock(stop)
        try:
            while not stop.is_set():
                self._has_failed = False
                is_leader = await self._check_leadership()
                await self._check_for_changes()
                if is_leader:
                    await self._run_passes()
                else:
                    await self._sender.stop()
                await self._run_passes(leader_only=False)
                if self._has_failed:
                    self._last_generation = None
                await self._sleep(stop)
        finally:
            await self._sender.stop()
            for task in self._background_tasks.values():
                task.cancel()
            await asyncio.gather(*self._background_tasks.values(), return_exceptions=True)
            if lock is not None:
                lock.release()

    def reset_lease_timers(self) -> None:
        """Restart the lease timers, so that missed renewals so far do not count against any worker."""
        self._rescuer.reset()

    async def _acquire_lock(self, stop: asyncio.Event) -> FileLock | None:
        while self._lock_path is not None and not stop.is_set():
            try:
                return FileLock.acquire(self._lock_path, f"pid {os.getpid()}", tries=1)
            except Conflict:
                await _wait(stop, self._config.interval)
        return None

    async def _check_leadership(self) -> bool:
        is_leader = await self._is_leader()
        if is_leader and not self._was_leader:
            self._rescuer.reset()
            self._last_generation = None
        self._was_leader = is_leader
        return is_leader

    async def _run_passes(self, *, leader_only: bool = True) -> None:
        for task_pass in self._passes:
            if task_pass.leader_only == leader_only and self._is_due(task_pass):
                run_once = (self._is_unchanged and task_pass.if_unchanged) or task_pass.work.run_once
                if task_pass.is_held is not None:
                    run_once = partial(_run_unless_held, task_pass, run_once)
                if task_pass.in_background:
                    self._start_background(task_pass, run_once)
                else:
                    await self._run_pass(run_once)

    def _start_background(self, key: Pass, run_once: Callable[[], Awaitable[dict[str, int]]]) -> None:
        if key not in self._background_tasks or self._background_tasks[key].done():
            self._background_tasks[key] = asyncio.create_task(self._run_pass(run_once), name="long pass")

    def _is_due(self, task_pass: Pass) -> bool:
        if task_pass.every:
            if self._clock.monotonic() < self._next_runs[task_pass]:
                return False
            self._next_runs[task_pass] = self._clock.monotonic() + task_pass.every
        return True

    async def _run_pass(self, run_once: Callable[[], Awaitable[dict[str, int]]]) -> None:
        try:
            counts = await run_once()
        except Unavailable as error:
            self._record_failure()
            if self._log_throttle.admit(type(error)):
                self._log.warning("maintenance pass failed and will be retried", error=str(error))
            return
        except Exception as error:  # noqa: BLE001 -- must not stop the other passes or the server
            self._record_failure()
            if self._log_throttle.admit(repr(error)):
                self._log.exception("maintenance pass failed and will be retried")
            return
        for name, count in counts.items():
            self.counts[name] = self.counts.get(name, 0) + count
        if any(counts.values()):
            self._due_generation = None  # more work may be due now, even if the store is unchanged

    def _record_failure(self) -> None:
        self._has_failed = True
        self.counts["passes_failed"] = self.counts.get("passes_failed", 0) + 1

    async def _check_for_changes(self) -> None:
        """Record whether the store is unchanged since the last passes and nothing is due."""
        generation = self._changes.generation
        self._is_unchanged = generation == self._last_generation and await self._seconds_until_due() > 0
        self._last_generation = generation
        if not self._is_unchanged:
            self._due_generation = None  # the passes may change the due times

    async def _sleep(self, stop: asyncio.Event) -> None:
        """Sleep for the interval, or until a job or tick that this process handles is due.

        The due time is reloaded after every store change, which may have added an earlier one. After a failure, sleep
        for the full interval, because the failed work is still due.
        """
        if self._has_failed:
            await _wait(stop, self._config.interval)
            return
        time = asyncio.get_running_loop().time
        earliest, end = time() + MIN_SLEEP_SECONDS, time() + self._config.interval
        while not stop.is_set():
            generation, polled_at = self._changes.generation, time()
            due = max(earliest, min(end, await self._seconds_until_due() + time()))
            if due > polled_at + MIN_SLEEP_SECONDS:
                backoff = max(MIN_SLEEP_SECONDS, min(POLL_BACKOFF_FACTOR * (time() - polled_at), MAX_POLL_BACKOFF))
                await self._changes.wait_for_next_change(generation, due - time(), stop)
                if self._changes.generation != generation:
                    await _wait(stop, min(polled_at + backoff, due) - time())
                    continue
            while time() < due and not stop.is_set():  # timers can fire early, and the pass would then find nothing due
                await _wait(stop, due - time())
            return

    async def _seconds_until_due(self) -> float:
        """Return the seconds until the next due time that this process handles. Reads the store only after a change."""
        generation = self._changes.generation
        if generation != self._due_generation:
            timed = [(each, work) for each, work in self._timed if self._was_leader or not each.leader_only]
            try:
                due_times = [await work.next_at() for task_pass, work in timed if await task_pass.may_run()]
            except Unavailable:
                return self._config.interval
            self._next_due = min((due for due in due_times if due is not None), default=None)
            self._due_generation = generation
        if self._next_due is None:
            return self._config.interval
        return max(0.0, (self._next_due - self._clock.now()) / 1e6)

    async def run_once(self) -> dict[str, int]:
        """Run the passes that can make jobs claimable, for example before a first claim, and return their counters."""
        counts: dict[str, int] = {}
        for task_pass in self._passes:
            if task_pass.before_claims and await task_pass.may_run():
                counts.update(await task_pass.work.run_once())
        return counts

    async def expire_now(self) -> None:
        """Expire all overdue jobs, even while the store is paused."""
        expirer = self.find(Expirer)
        while any((await expirer.run_once()).values()):
            pass

    async def update_history(self) -> None:
        """Update the history and the problem groups now, without waiting for their passes."""
        await self._aggregator.run_once()
        await self._finder.catch_up()

    async def prune_now(self, *, unused: bool = False) -> dict[str, int]:
        """Delete everything past its retention, including blobs. Return counts by type, and blob sizes.

        ``unused`` also deletes the text that deleted jobs have left, and unreferenced blobs that are less than a day
        old.
        """
        self._pruner.reset()
        counts = {
            **await self._pruner.run_once(),
            **await self._aggregator.prune(),
            **await self._finder.prune(),
        }
        rest = await self.prune_only_unused(unused=unused)
        return counts | {kind: counts.get(kind, 0) + count for kind, count in rest.items()}

    async def plan_pruning(self, *, unused: bool = False) -> dict[str, int]:
        """Return what ``prune_now`` would report for jobs, events and blobs, without deleting anything."""
        counts, blobs = await self._pruner.plan(_get_grace_period(unused))
        return counts | _summarize_blobs(blobs)

    async def count_expired_jobs(self) -> int:
        return await self._pruner.count_expired_jobs()

    async def prune_only_unused(self, *, unused: bool, dry_run: bool = False) -> dict[str, int]:
        """Like ``prune_now``, or ``plan_pruning`` for a dry run, but delete no record for having expired."""
        counts = {"jobs": 0, "events": 0}
        if unused and not dry_run:  # In this order: a spec keeps its name in the history, and its code.
            counts |= await self._pruner.erase()
            counts |= await self._aggregator.erase()
            counts |= await self._finder.erase()
        blobs = await self._pruner.prune_blobs(_get_grace_period(unused), dry_run=dry_run)
        return counts | _summarize_blobs(blobs)


async def _run_unless_held(task_pass: Pass, run_once: Callable[[], Awaitable[dict[str, int]]]) -> dict[str, int]:
    return await run_once() if await task_pass.may_run() else {}


def _get_grace_period(unused: bool) -> float:
    return UNUSED_GRACE_SECONDS if unused else BLOB_GRACE_SECONDS


def _summarize_blobs(blobs: UnusedBlobs) -> dict[str, int]:
    return {
        "blobs": blobs.removed,
        "blob_bytes": blobs.removed_bytes,
        "young_blobs": blobs.young,
        "young_blob_bytes": blobs.young_bytes,
        **({"kept_blobs": blobs.kept} if blobs.kept else {}),
    }


async def _wait(stop: asyncio.Event, seconds: float) -> None:
    """Return after ``seconds``, or when ``stop`` is set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):  # wait_for() would create an extra task
            await stop.wait()
