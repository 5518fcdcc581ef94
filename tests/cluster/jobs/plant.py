"""A cluster of real processes, each on a machine of its own, that can be killed, paused, parted, filled
and replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from blixard.core.cluster.certificates import make_authority
from blixard.system.filesystem import write_private
from tests.cluster.jobs.checker import Stored, StoredAttempt, find_differences, find_faults
from tests.cluster.jobs.door import Door, Gone, Refused
from tests.cluster.jobs.history import Seen
from tests.cluster.jobs.load import AGAIN, LEASE_SECONDS, Load
from tests.cluster.jobs.machine import Machine, digest_tables
from tests.cluster.network import Network
from tests.cluster.nodes import NodeGone, RemoteError, wait_applied
from tests.support import previous_release
from tests.waiting import PATIENCE, until_async

DAY = 86_400.0
SMALL_DISK_MIB = 512
MAX_ELECTIONS = 60
PANICS = ("panicked", "Traceback", "never retrieved", "was never awaited")
DIVERGENCE = "data differs"
"""Part of what a node logs whenever it finds a divergence."""


class Plant:
    """The machines and what connects them. ``nodes`` are the members. Their servers start with ``cluster.peers``."""

    def __init__(self, directory: Path, *, defect: str = "", entries_until_snapshot: int = 5_000) -> None:
        self.directory = directory
        self.switches = directory / "switches"
        self.switches.mkdir()
        if defect:
            (self.switches / defect).touch()
        self._entries_until_snapshot = entries_until_snapshot
        self._mounts: list[Path] = []
        authority = make_authority("test", "test", dt.datetime.now(dt.UTC))
        write_private(directory / "ca.crt", authority.certificate.encode())
        write_private(directory / "ca.key", authority.key.encode())
        self.network = Network()
        self.nodes: list[Machine] = []
        self.all_nodes: list[Machine] = []

    async def start(self, count: int = 3, *, age: int = 0, is_previous_release: bool = False) -> None:
        """Form a cluster, whose first node writes ``age`` entries as the only voter."""
        await self.network.open()
        for offset in (0.0, DAY, -DAY, 0.0, 0.0)[:count]:
            await self._make(offset)
        await asyncio.to_thread(self._mount_small, self.nodes[1])
        if is_previous_release:  # Its own environment lacks the cluster store.
            package = next(previous_release.venv().glob("lib/*/site-packages/blixard"))
            (self.directory / "blixard").symlink_to(package)
            for node in self.nodes:
                node.previous_release = self.directory
        first, *others = self.nodes
        first.options["founds"] = True
        await first.start()
        first.options["founds"] = False
        await first.call("write", sql="SELECT 1", times=age)
        await asyncio.gather(*(node.start() for node in others))
        await self.wait_until_whole()
        first.forbid("engine leads alone")

    async def _make(self, clock_offset: float) -> Machine:
        host = len(self.all_nodes) + 1
        await self.network.add(host)
        settings = {
            "storage.data_dir": str(self.directory / f"host-{host}"),
            "storage.reserve": "32MiB",
            "cluster.address": self.network.address(host),
            "cluster.ca_certificate": str(self.directory / "ca.crt"),
            "cluster.ca_key": str(self.directory / "ca.key"),
            "leases.duration": f"{LEASE_SECONDS}s",
            "maintenance.interval": "500ms",
            "maintenance.time_guard": False,
        }
        options = {
            "settings": settings,
            "switches": str(self.switches),
            "clock_offset": clock_offset,
            "entries_until_snapshot": self._entries_until_snapshot,
        }
        node = Machine(host, self.directory, self.network, options)
        node.data_dir.mkdir(mode=0o700)
        for text in (*PANICS, DIVERGENCE):
            node.forbid(text)
        self.nodes.append(node)
        self.all_nodes.append(node)
        for each in self.nodes:
            each.options["settings"]["cluster.peers"] = [self.network.address(peer.host) for peer in self.nodes]
        return node

    async def add(self) -> Machine:
        """Start one more node that knows those who are members now, and wait until it votes."""
        node = await self._make(0.0)
        await node.start()

        async def votes() -> bool:
            return (await node.status())["state"] != "learner"

        await until_async(votes, f"{node.name} votes")
        return node

    async def remove(self, gone: Machine) -> None:
        """Remove a node from the cluster, whether or not it is running."""
        self.nodes.remove(gone)
        other = next(node for node in self.nodes if node.is_running)

        async def is_removed() -> bool:
            await other.try_call("remove", node_id=gone.node_id)  # the leader may be changing just now
            return [gone.node_id] not in await read(other, "SELECT id FROM nodes WHERE removed_at IS NULL")

        await until_async(is_removed, f"{gone.name} is removed")

    async def wait_until_whole(self) -> None:
        """Wait until every node serves, votes and has all files, and Raft has no other member."""

        async def is_whole() -> bool:
            assert not self.find_forbidden(), self.find_forbidden()
            for node in self.nodes:
                assert node.is_running, f"{node.name} has exited: {node.log[-3000:]}"
            if not all(node.is_ready for node in self.nodes):
                return False
            expected = {node.node_id: True for node in self.nodes}
            for node in self.nodes:
                status = await node.try_call("status")
                if status is None or {member: votes for member, *_, votes in status["members"]} != expected:
                    return False
            view = await self.nodes[0].try_call("view")
            return bool(view) and not view["is_degraded"] and view["tolerates"] == (len(self.nodes) - 1) // 2

        async def count_ready() -> int:  # Nodes are admitted one at a time.
            return sum(node.is_ready for node in self.nodes)

        await until_async(is_whole, "the cluster is whole", progress=count_ready)

    def _mount_small(self, node: Machine) -> None:
        """Give a node a small disk of its own; before it is started for the first time."""
        place = node.data_dir
        options = f"size={SMALL_DISK_MIB}m,mode=0700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(place)], check=True)
        self._mounts.append(place)
        node.has_small_disk = True

    async def stop(self) -> None:
        for node in self.all_nodes:
            await node.kill()
        await self.network.close()
        for place in self._mounts:
            await asyncio.to_thread(subprocess.run, ["umount", str(place)], check=True)

    async def find_leader(self, among: Sequence[Machine] | None = None) -> Machine:
        """Return the node that a majority takes for the leader, and that takes itself for it."""
        nodes = list(self.nodes if among is None else among)

        async def agreed() -> Machine | None:
            return self._agreed(await asyncio.gather(*(self._ask_leader(node) for node in nodes)), nodes)

        return await until_async(agreed, "a majority agrees on a leader")

    async def make_leader(self, node: Machine) -> Machine:
        """Pause each other leader until this node wins an election. Restarts would be too slow."""
        for _ in range(MAX_ELECTIONS):
            if (leader := await self.find_leader()) is node:
                return node
            leader.pause()
            try:
                await self.find_leader([other for other in self.nodes if other is not leader])
            finally:
                leader.resume()
        raise AssertionError(f"{node.name} has won none of {MAX_ELECTIONS} elections")

    @staticmethod
    def _agreed(leaders: Sequence[int | None], nodes: Sequence[Machine]) -> Machine | None:
        for node, own in zip(nodes, leaders, strict=True):
            if own is not None and own == node.node_id and leaders.count(own) > len(nodes) // 2:
                return node
        return None

    @staticmethod
    async def _ask_leader(node: Machine) -> int | None:
        if not node.is_ready:
            return None
        try:
            return (await node.ask("status", seconds=1.0))["leader"]  # type: ignore[no-any-return]  # a status is plain values
        except (NodeGone, RemoteError, TimeoutError, ConnectionError):
            return None

    async def digests(self) -> dict[str, dict[str, str]]:
        """Return the digests of all tables on each serving node, taken at one and the same position of the log."""
        nodes = [node for node in self.nodes if not node.is_quarantined]

        async def take() -> dict[str, dict[str, str]] | None:
            leader = await self.find_leader()
            last = (await leader.status())["last_log"]
            for node in nodes:
                await wait_applied(node, last)
            with contextlib.ExitStack() as stack:
                replicas = {node.name: stack.enter_context(contextlib.closing(node.open_replica())) for node in nodes}
                if {(await node.status())["last_log"] for node in nodes} != {last}:
                    return None
                return {name: digest_tables(replica) for name, replica in replicas.items()}

        return await until_async(take, "all nodes are at one position")

    def find_forbidden(self) -> list[str]:
        """Return what should be in no node's log: panics, false alarms, and engines that must not run or lead."""
        return [line for node in self.all_nodes for line in node.find_forbidden()]


async def finish(site: Plant, load: Load) -> list[str]:
    """Let everything come to its end; return every broken promise."""
    load.stop()
    await wait_until_ended(site.nodes[0])
    await load.end()
    faults = find_faults(load.history, await read_stored(site.nodes[0]))
    return faults + find_differences(await site.digests()) + site.find_forbidden()


async def wait_until_ended(door: Door) -> None:
    """Wait until no job is live any more, as the leader sees it."""
    live = "SELECT count(*) FROM jobs WHERE state NOT IN ('completed', 'failed', 'cancelled')"

    async def have_ended() -> bool:
        return await read(door, live) == [[0]]

    await until_async(have_ended, "all jobs end", progress=lambda: read(door, live))


async def read(door: Door, sql: str) -> Any:  # Any: the query knows
    """Return rows as the leader has them, once there is one: the last fault may just be over."""
    async with asyncio.timeout(PATIENCE):
        while True:
            try:
                return await door.call("read", name="anything", sql=sql)
            except Gone:
                pass
            except Refused as error:
                if error.code not in AGAIN:
                    raise
            await asyncio.sleep(0.1)  # sleep: an election has no event that could be waited for


async def read_stored(door: Door) -> Stored:
    """Return what the store holds, as the leader knows it."""
    jobs = await read(door, "SELECT id, state, attempt, failures, lost FROM jobs")
    attempts = await read(
        door, "SELECT jobs.id, a.attempt, a.session, a.outcome FROM attempts AS a JOIN jobs ON jobs.seq = a.job"
    )
    events = (
        "SELECT jobs.id, count(*) FROM events JOIN jobs ON jobs.seq = events.job WHERE type = 'completed' GROUP BY 1"
    )
    completions = await read(door, events)
    log = await read(door, "SELECT jobs.id, type FROM events JOIN jobs ON jobs.seq = events.job ORDER BY events.seq")
    seen: dict[str, Seen] = {job: (state, attempt, failures, lost) for job, state, attempt, failures, lost in jobs}
    return Stored(
        jobs=seen,
        attempts=[StoredAttempt(*row) for row in attempts],
        completions=dict(completions),
        events=log,
    )
