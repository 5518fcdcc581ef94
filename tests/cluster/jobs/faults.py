"""What is done to a cluster under load. Each fault leaves the cluster whole again, and says what it hit."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from blixard.core.storage.hiqlite.history import MEMORY_COMMITS, History, differ
from tests.cluster.jobs.door import Gone, Refused
from tests.cluster.jobs.load import Load
from tests.cluster.jobs.machine import DOOR_SECONDS, Machine
from tests.cluster.jobs.plant import Plant
from tests.support.bad_disk import ERRORS, FAULTS, bad_disk
from tests.waiting import PATIENCE, until_async

CALM = 150
"""Operations between two faults, so that each meets a cluster that works."""
LONGEST_PAUSE = 5.0
BALLAST = "ballast"
Fault = Callable[[], Awaitable[None]]


class Mischief:
    """Carries out faults one after the other, with calm between them. Counts what was hit, and how long nothing was
    written.
    """

    def __init__(self, site: Plant, load: Load, chance: random.Random) -> None:
        self._site = site
        self._load = load
        self._chance = chance
        self.hits: Counter[str] = Counter()
        self.gaps: dict[str, list[float]] = {}

    def fault(self, name: str) -> Fault:
        faults: dict[str, Fault] = {
            "kill": self.kill,
            "kill leader": self.kill_leader,
            "kill all": self.kill_all,
            "pause": self.pause,
            "pause leader": self.pause_leader,
            "leader alone": self.leave_leader_alone,
            "minority": self.leave_minority_alone,
            "one-way": self.deafen_one,
            "flapping": self.flap,
            "replaced under cut": self.replace_under_cut,
            "oldest replaced": self.replace_oldest,
            "leader replaced": self.replace_leader,
            "grow and shrink": self.grow_and_shrink,
            "disk full": self.fill_disk,
            "leader's disk": self.break_leaders_disk,
            "follower's disk": self.break_followers_disk,
            "all disks": self.break_all_disks,
            "data lost": self.lose_data,
            "old rows dropped": self.drop_old_rows,
        }
        return faults[name]

    async def run(self, names: Sequence[str]) -> None:
        for name in names:
            await self._load.wait_for(CALM)
            self._load.history.longest_gap = 0.0
            await self.fault(name)()
            await self._load.wait_for(CALM)
            self.hits[name] += 1
            self.gaps.setdefault(name, []).append(round(self._load.history.longest_gap, 2))
        await self._load.wait_for(CALM)

    def _pick(self) -> Machine:
        return self._chance.choice(self._site.nodes)

    async def _away(self, longest: float = 2.0) -> None:
        await asyncio.sleep(self._chance.uniform(0, longest))  # sleep: how long a fault lasts is chance

    async def kill(self) -> None:
        """Kill some node and start it again."""
        await self._restart(self._pick())

    async def kill_leader(self) -> None:
        await self._restart(await self._site.find_leader())

    async def _restart(self, node: Machine) -> None:
        await node.kill()
        await self._away()
        await node.start()

    async def kill_all(self) -> None:
        await asyncio.gather(*(node.kill() for node in self._site.nodes))
        await asyncio.gather(*(node.start() for node in self._site.nodes))

    async def pause(self) -> None:
        """Let some node stand still, as if nothing had been when it goes on."""
        await self._stop_for_a_while(self._pick())

    async def pause_leader(self) -> None:
        await self._stop_for_a_while(await self._site.find_leader())

    async def _stop_for_a_while(self, node: Machine) -> None:
        node.pause()
        try:
            await self._away(LONGEST_PAUSE)
        finally:
            node.resume()

    async def leave_leader_alone(self) -> None:
        """The others elect another; the old one must not answer anybody meanwhile."""
        leader = await self._site.find_leader()
        others = await self._part([leader])
        await self._site.find_leader(others)
        await self._load.wait_for(CALM)
        await self._site.network.heal()

    async def leave_minority_alone(self) -> None:
        leader = await self._site.find_leader()
        followers = [node for node in self._site.nodes if node is not leader]
        await self._part([self._chance.choice(followers)])
        await self._load.wait_for(CALM)
        await self._away()
        await self._site.network.heal()

    async def _part(self, ones: list[Machine]) -> list[Machine]:
        """Cut these off from the rest; return the rest."""
        rest = [node for node in self._site.nodes if node not in ones]
        await self._site.network.cut([node.host for node in ones], [node.host for node in rest])
        return rest

    async def deafen_one(self) -> None:
        """A leader that is heard and hears nobody, or a follower that hears nobody and wants an election."""
        node = await self._site.find_leader() if self._chance.random() < 0.5 else self._pick()
        others = [other.host for other in self._site.nodes if other is not node]
        await self._site.network.deafen(node.host, others)
        await self._away(LONGEST_PAUSE)
        await self._site.network.heal()

    async def flap(self) -> None:
        """Cut off whoever leads, heal, and again, faster than an election takes."""
        for _ in range(8):
            await self._part([self._pick()])
            await self._away(1.0)
            await self._site.network.heal()
            await self._away(0.5)

    async def replace_under_cut(self) -> None:
        """A node that nobody reaches is taken out, and a new one takes its place; only then the cut heals."""
        leader = await self._site.find_leader()
        gone = self._chance.choice(
            [node for node in self._site.nodes if node is not leader and not node.has_small_disk]
        )
        await self._part([gone])
        await self._load.wait_for(CALM)
        await self._remove(gone)
        await self._add()
        await self._load.wait_for(CALM)
        await self._site.network.heal()
        await gone.kill()

    async def replace_oldest(self) -> None:
        """Kill and replace the oldest node, at first node 1. Then restart all with the new membership."""
        gone = self._removable()[0]
        await gone.kill()
        await self._add()
        await self._remove(gone)
        await self.kill_all()

    async def replace_leader(self) -> None:
        """Remove the leader while it is running."""
        await self._add()
        gone = await self._site.find_leader()
        if gone.has_small_disk:
            gone = await self._site.make_leader(self._removable()[0])
        await self._remove(gone)
        await self._load.wait_for(CALM)
        await gone.kill()

    async def grow_and_shrink(self) -> None:
        """Grow to five nodes, kill any two at once, and remove them."""
        await self._add()
        await self._add()
        await self._load.wait_for(CALM)
        lost = self._chance.sample(self._removable(), 2)
        await asyncio.gather(*(node.kill() for node in lost))
        await self._load.wait_for(CALM)
        for node in lost:
            await self._remove(node)

    def _removable(self) -> list[Machine]:
        """Return all nodes but the one that ``fill_disk`` needs."""
        return [node for node in self._site.nodes if not node.has_small_disk]

    async def _add(self) -> None:
        self._load.doors.append(await self._site.add())

    async def _remove(self, node: Machine) -> None:
        await self._site.remove(node)
        self._load.doors.remove(node)

    async def fill_disk(self) -> None:
        """Fill the disk of the node that has a small one while it leads; the others go on. Then make room; it returns
        by itself.
        """
        node = await self._site.make_leader(next(node for node in self._site.nodes if node.has_small_disk))
        ballast = node.data_dir / BALLAST
        await asyncio.to_thread(fill, ballast)
        try:
            await self._site.find_leader([other for other in self._site.nodes if other is not node])
            await self._load.wait_for(CALM)
            await self._wait_for(node, "store_full")
        finally:
            ballast.unlink()
        await self._wait_for(node, "")

    @staticmethod
    async def _wait_for(node: Machine, code: str) -> None:
        """Wait until a node answers with this error, or with none."""
        async with asyncio.timeout(PATIENCE):
            while True:
                try:
                    async with asyncio.timeout(DOOR_SECONDS):
                        await node.call("read", name="anything", sql="SELECT 1")
                    told = ""
                except Refused as error:
                    told = error.code
                except (Gone, TimeoutError):
                    told = "gone"
                if told == code:
                    return
                await asyncio.sleep(0.1)

    async def break_leaders_disk(self) -> None:
        await self._break_disk(await self._site.find_leader())

    async def break_followers_disk(self) -> None:
        leader = await self._site.find_leader()
        await self._break_disk(self._chance.choice([node for node in self._site.nodes if node is not leader]))

    async def _break_disk(self, node: Machine) -> None:
        """Let one node's disk stall, slow down or fail. The load must proceed meanwhile."""
        async with self._breaking_disks([node]):
            await self._away(LONGEST_PAUSE)
            await self._load.wait_for(CALM)

    async def break_all_disks(self) -> None:
        async with self._breaking_disks(self._site.nodes):
            await asyncio.sleep(self._chance.uniform(2, LONGEST_PAUSE))  # sleep: how long a fault lasts is chance

    @contextlib.asynccontextmanager
    async def _breaking_disks(self, nodes: Sequence[Machine]) -> AsyncIterator[None]:
        fault = self._chance.choice(list(FAULTS))
        print(f"the disk of {', '.join(node.name for node in nodes)}: {fault}")
        assert not self._site.find_forbidden()
        with bad_disk(fault, [node.process.pid for node in nodes], self._site.directory):
            yield
        for node in nodes:
            await self._wait_for(node, "")
            if fault in ERRORS:  # The log's writer panics at a failed sync, and the node logs each failed restart.
                node.forbidden |= dict.fromkeys(("panicked", "Traceback"), len(node.log))

    async def lose_data(self) -> None:
        node = self._pick()
        await node.kill()
        node.forbid(f"engine starts as {node.node_id}.")
        node.erase("store")
        await node.start()
        await self._site.wait_until_whole()

    async def drop_old_rows(self) -> None:
        """Skip commit numbers while a node is down, until the engine drops the writers that the node knows."""
        absent, other, *_ = self._chance.sample(self._site.nodes, 2)
        before = msgspec.convert(await absent.call("history"), History)
        await absent.kill()
        # The engine drops rows at every 10,000th commit. One large step would make the requests in flight stale.
        skip = f"UPDATE _blixard_commits SET commit_number = commit_number / 10000 * 10000 + {MEMORY_COMMITS // 2} - 1"
        for _ in range(3):
            await until_async(lambda: other.try_call("write", sql=skip, times=1))
            await self._load.wait_for(CALM)
        after = msgspec.convert(await other.call("history"), History)
        assert before.writers.keys() - after.writers.keys(), "the engine has dropped no row"
        assert not differ(before, after)
        await absent.start()


def fill(ballast: Path) -> None:
    """Write until nothing is free."""
    with ballast.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while free := shutil.disk_usage(ballast.parent).free:
            file.write(bytes(min(1 << 20, free)))
