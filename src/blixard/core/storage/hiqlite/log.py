"""Requests to the cluster, retried until they succeed or time out.

The timeouts are those for the default heartbeat. ``NodeSettings.timeout_factor`` extends them for a longer one.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Sequence
from typing import cast

import blixard_hiqlite
from blixard_hiqlite import Failure, Node, Operation

from blixard.core.storage.database import Row
from blixard.core.storage.hiqlite.forwarding import ForwardingMonitor
from blixard.core.storage.hiqlite.history import LIST_WRITERS, MAX_WRITERS, History, build_history
from blixard.core.storage.hiqlite.lag import ReplicaLag
from blixard.core.storage.hiqlite.operations import Outcome, build_statement, translate_engine_error, translate_failure
from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.core.storage.hiqlite.stall import StallMonitor
from blixard.errors import BlixardError, InternalError, OutcomeUnknown, StoreUnavailable

WRITE_SECONDS = 15.0
"""How long a write is retried while the cluster has no leader or does not respond."""
READ_SECONDS = 10.0
ATTEMPT_SECONDS = 1.5
"""Timeout of the first attempt; it doubles on each retry. A request on a dead connection would hang for 10 s.

An attempt ends early if the leader changes.
"""
MAX_ATTEMPT_SECONDS = 6.0
PROBE_TIMEOUT = 0.75
"""Timeout for probing the leader, which takes six round trips on a new connection."""
LAG_SECONDS = 0.2
"""How long a local read waits for the replica to catch up before falling back to the leader."""
BACKOFF_SECONDS = 0.02
MAX_BACKOFF_SECONDS = 0.3

ORIGIN_BYTES = 16


class RetryBudget:
    """The time budget of one request, with its per-attempt timeouts and backoff."""

    def __init__(self, seconds: float, factor: float) -> None:
        self._deadline = time.monotonic() + seconds * factor
        self._factor = factor
        self._attempt = ATTEMPT_SECONDS
        self._backoff = BACKOFF_SECONDS

    def next_timeout(self) -> float:
        """Return the timeout for the next attempt, in seconds."""
        seconds, self._attempt = self._attempt, min(2 * self._attempt, MAX_ATTEMPT_SECONDS)
        return seconds * self._factor

    async def back_off(self) -> bool:
        """Back off before the next attempt. Return False if the deadline has passed."""
        if time.monotonic() > self._deadline:
            return False
        await asyncio.sleep(self._backoff)  # the engine does not signal a new leader
        self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
        return True


class ReplicatedLog:
    """A node's interface to the Raft log. Only one write may be in flight at a time.

    Each request has a sequence number that its retries reuse, so it is applied at most once. A new request supersedes
    an abandoned one, which is rejected if it arrives later.
    """

    def __init__(self, node: Node, settings: NodeSettings) -> None:
        self._node = node
        self._factor = settings.timeout_factor
        self.forwarding = ForwardingMonitor(node, settings)
        self.stall = StallMonitor(node, settings, self._write_nothing)
        self.lag = ReplicaLag(node)
        self._origin = os.urandom(ORIGIN_BYTES)
        self._number = 0
        self._empty_origin = os.urandom(ORIGIN_BYTES)
        self._empty_numbers = itertools.count(1)
        self._acknowledged = 0
        self._initial_commit = 0
        """The leader's last commit as of this object's first read from the leader."""

    @property
    def acknowledged(self) -> int:
        """The last commit acknowledged to a caller or, initially, the leader's last commit at startup."""
        return self._acknowledged

    async def write(self, operations: Sequence[Operation]) -> Sequence[Outcome]:
        """Apply operations as one log entry, and return their outcomes once it is durable on a majority of nodes.

        Raises ``StoreUnavailable`` (not applied), ``OutcomeUnknown`` (possibly applied) or ``InternalError``.
        """
        async with self.stall.watch(is_write=True):
            return await self._write(operations)

    async def _write(self, operations: Sequence[Operation]) -> Sequence[Outcome]:
        self._number += 1
        base, _ = self._node.progress()
        budget = RetryBudget(WRITE_SECONDS, self._factor)
        is_sent = False
        while True:
            self._begin_attempt(is_sent=is_sent)
            try:
                commit, outcomes = await self._node.write(
                    operations, self._origin, self._number, base, budget.next_timeout()
                )
            except blixard_hiqlite.NoLeader as error:
                cause: Exception = error
            except blixard_hiqlite.OutcomeUnknown as error:
                cause, is_sent = error, True
            except blixard_hiqlite.HiqliteError as error:
                raise _translate(error, is_sent=is_sent) from error
            else:
                self.forwarding.record_response()
                if commit == 0:
                    raise InternalError(f"the cluster could not execute a request: {_first_message(outcomes)}")
                self._adopt(commit)
                self.lag.record(commit)
                return outcomes
            if self._node.trouble() is not None or not await budget.back_off():
                raise self._final_error(cause, is_sent=is_sent) from cause

    async def write_mark(self) -> bool:
        """Try once to commit an empty request under a new origin, and return whether that succeeded.

        No later request overwrites its record. Unlike ``write``, this may be called while a write is in flight.
        """
        return await self._try_empty_request(os.urandom(ORIGIN_BYTES), 1)

    async def _write_nothing(self) -> bool:
        """Like ``write_mark``, but overwrite the record of the previous call, so that a long fault adds only one."""
        return await self._try_empty_request(self._empty_origin, next(self._empty_numbers))

    async def _try_empty_request(self, origin: bytes, number: int) -> bool:
        acknowledged = self._acknowledged
        base, _ = self._node.progress()
        try:
            commit, _ = await self._node.write([], origin, number, base, ATTEMPT_SECONDS * self._factor)
        except blixard_hiqlite.HiqliteError:
            return False
        if commit and self._acknowledged == acknowledged:  # Otherwise, a write may have got a later commit.
            self._adopt(commit)
        return commit > 0

    def _adopt(self, commit: int) -> None:
        """Make reads wait for this commit. It is lower than the previous one only after a diverged leader."""
        self._acknowledged = commit
        self._initial_commit = min(self._initial_commit, commit)

    async def read_from_leader(self, operations: Sequence[Operation]) -> Sequence[Outcome]:
        """Read current data from the leader. Raises ``StoreUnavailable`` if there is none."""
        async with self.stall.watch(is_write=False):
            return await self._read_from_leader(operations)

    async def _read_from_leader(self, operations: Sequence[Operation]) -> Sequence[Outcome]:
        budget = RetryBudget(READ_SECONDS, self._factor)
        while True:
            self._begin_attempt(is_sent=False)
            try:
                commit, outcomes = await self._node.read(operations, True, self._acknowledged, budget.next_timeout())
            except (blixard_hiqlite.NoLeader, blixard_hiqlite.OutcomeUnknown, blixard_hiqlite.Behind) as error:
                if isinstance(error, blixard_hiqlite.Behind):
                    # A leader that replays its log will reach the commit, but the successor of a diverged one may not.
                    await self.write_mark()
                if not await budget.back_off():
                    raise self._final_error(error, is_sent=False) from error
            except blixard_hiqlite.HiqliteError as error:
                raise _translate(error, is_sent=False) from error
            else:
                self.forwarding.record_response()
                # After startup this node may still be replaying its log. Local reads must not predate this commit.
                self._initial_commit = self._initial_commit or commit
                self._acknowledged = self._acknowledged or commit
                self.lag.record(commit)
                return outcomes

    async def read_local(self, operations: Sequence[Operation], *, may_lag: bool = False) -> Sequence[Outcome] | None:
        """Read the local replica, or return None if it lacks acknowledged writes.

        With ``may_lag``, it only needs to contain what the leader had at startup.
        """
        min_commit = self._initial_commit if may_lag else self._acknowledged
        try:
            _, outcomes = await self._node.read(operations, False, min_commit, LAG_SECONDS)
        except blixard_hiqlite.Behind:
            return None
        except blixard_hiqlite.HiqliteError as error:
            raise _translate(error, is_sent=False) from error
        return outcomes

    async def read_history(self, min_commit: int) -> History:
        """Return what the local replica has applied, once it has ``min_commit``. Raises ``StoreUnavailable``."""
        operation = build_statement(LIST_WRITERS, {"most": MAX_WRITERS})
        try:
            commit, (rows,) = await self._node.read([operation], False, min_commit, ATTEMPT_SECONDS * self._factor)
        except blixard_hiqlite.HiqliteError as error:
            raise StoreUnavailable(f"this node cannot read its history: {error}") from error
        if isinstance(rows, Failure):
            raise translate_failure(rows, LIST_WRITERS.name)
        return build_history(commit, cast("list[Row]", rows))

    async def probe_leader(self) -> bool:
        """Return whether the leader confirms that it has a quorum, waiting at most twice ``PROBE_TIMEOUT``."""
        seconds = PROBE_TIMEOUT * self._factor
        try:
            async with asyncio.timeout(2 * seconds):  # the node's own timeout starts only once it is connected
                await self._node.read([], True, 0, seconds)
        except blixard_hiqlite.HiqliteError, TimeoutError:
            return False
        return True

    def _begin_attempt(self, *, is_sent: bool) -> None:
        """Record an attempt, or fail fast if this node cannot connect to the leader."""
        if (error := self.forwarding.find_error()) is not None:
            raise OutcomeUnknown(error.message, hint="retry the request with the same ids") if is_sent else error
        self.forwarding.record_request()

    def _final_error(self, error: Exception, *, is_sent: bool) -> BlixardError:
        if is_sent:
            return OutcomeUnknown(
                f"the cluster did not respond within {WRITE_SECONDS * self._factor:.0f} s: {error}",
                hint="retry the request with the same ids",
            )
        cause = self._node.trouble()
        if cause is not None:
            return translate_engine_error(cause)
        return StoreUnavailable(
            f"the cluster has no leader: {error}",
            hint="a majority of nodes must be running and able to reach each other",
        )


def _first_message(outcomes: Sequence[Outcome]) -> str:
    return next((outcome.message for outcome in outcomes if isinstance(outcome, Failure)), "no reason given")


def _translate(error: blixard_hiqlite.HiqliteError, *, is_sent: bool) -> BlixardError:
    if isinstance(error, blixard_hiqlite.Refused):
        return InternalError(f"the cluster rejected a request: {error}")
    if is_sent or isinstance(error, blixard_hiqlite.Stale):
        return OutcomeUnknown(
            f"the node stopped before the outcome was known: {error}", hint="retry the request with the same ids"
        )
    return StoreUnavailable(f"this cluster node has stopped: {error}", hint="restart the node")
