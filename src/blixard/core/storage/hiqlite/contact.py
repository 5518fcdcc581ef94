"""Track whether this node has a leader, so that calls fail fast when the cluster has no quorum."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable

import blixard_hiqlite
import msgspec
lazy from blixard_hiqlite import Status

from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.errors import StoreUnavailable

POLL_SECONDS = 0.25
LEADER_TIMEOUT = 6.0
"""The longest an election should take. After this time without a leader, calls are rejected until there is one."""


class LeaderState(msgspec.Struct, frozen=True):
    """A node's view of the leadership.

    ``has_leader`` means that this node leads a majority or follows a node that does. ``needs_probe`` means that only
    the presumed leader can confirm this.
    """

    has_leader: bool
    is_leader: bool = False
    needs_probe: bool = False


class LeaderMonitor:
    """Poll the local node's state several times a second. The owner must call ``start`` and ``stop``."""

    def __init__(
        self,
        status: Callable[[], Awaitable[Status]],
        probe_leader: Callable[[], Awaitable[bool]],
        settings: NodeSettings,
    ) -> None:
        self._status = status
        self._probe_leader = probe_leader
        self._probe_task: asyncio.Future[bool] | None = None
        self._node_id = settings.node_id
        self._lease = settings.election_seconds[1]
        self._timeout = LEADER_TIMEOUT * settings.timeout_factor
        self._last = time.monotonic()
        self.failure: str | None = None
        """Error that stopped this node's engine, or None."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="blixard-cluster-contact")

    async def stop(self) -> None:
        """Stop polling. Idempotent."""
        task, self._task = self._task, None
        probe, self._probe_task = self._probe_task, None
        if task is not None:
            task.cancel()
        # The references were dropped above, since the tasks would otherwise keep this object, the node and its locks
        # alive.
        await asyncio.gather(*(future for future in (task, probe) if future is not None), return_exceptions=True)

    def seconds_without_leader(self) -> float:
        """Return the seconds since the last contact with a leader, or 0 while there is one."""
        elapsed = time.monotonic() - self._last
        return elapsed if elapsed > 2 * POLL_SECONDS else 0.0

    async def check(self) -> None:
        """Raise ``StoreUnavailable`` if there has been no leader for longer than an election takes."""
        if self.seconds_without_leader() > self._timeout:
            # Poll once more: a leader may have been elected since, or this process may have been suspended.
            with contextlib.suppress(
                blixard_hiqlite.HiqliteError
            ):  # the node has stopped, which every call reports anyway
                await self.poll()
        if self.seconds_without_leader() > self._timeout:
            await self._probe()
        elapsed = self.seconds_without_leader()
        if elapsed > self._timeout:
            raise StoreUnavailable(
                f"the cluster has had no leader for {elapsed:.0f} s",
                hint=(
                    "a majority of nodes must be running and able to reach each other; until then, listings use this "
                    "node's local replica"
                ),
            )

    async def _probe(self) -> None:
        """Probe the leader directly, sharing one request among all waiting callers.

        The local state lags: an isolated leader is slow to resume heartbeats to a node that is reachable again.
        """
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.ensure_future(self._probe_leader())
        if await asyncio.shield(self._probe_task):
            self._last = time.monotonic()

    async def poll(self) -> LeaderState:
        """Poll and return the node's current state."""
        status = await self._status()
        self.failure = status["failure"]
        state = _leader_state(status, self._node_id, self._lease)
        if state.has_leader:
            self._last = time.monotonic()
        return state

    async def _run(self) -> None:
        try:
            while True:
                if (await self.poll()).needs_probe:
                    await self._probe()
                await asyncio.sleep(POLL_SECONDS)  # the engine does not signal a change of leader
        except blixard_hiqlite.HiqliteError:
            return  # the node has stopped, which every call reports anyway


def _leader_state(status: Status, node_id: int, lease: float) -> LeaderState:
    leader = status["leader"]
    if leader is None:
        return LeaderState(has_leader=False)
    voters = [member for member, *_, votes in status["members"] if votes]
    if leader != node_id:
        # A learner never starts an election, so it keeps reporting a leader that is gone.
        return LeaderState(has_leader=node_id in voters, needs_probe=node_id not in voters)
    is_alone = len(voters) == 1
    quorum = status["quorum_ms"]
    has_quorum = is_alone or (quorum is not None and quorum < lease * 1000)
    return LeaderState(has_leader=has_quorum, is_leader=has_quorum)
