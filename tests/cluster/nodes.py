"""A cluster of real processes on loopback, to be asked, paused and killed."""

from __future__ import annotations

import abc
import asyncio
import itertools
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from blixard.core.storage.hiqlite.settings import Member, NodeSettings
from tests.cluster.addresses import make_member, make_settings
from tests.support.processes import Daemon
from tests.waiting import PATIENCE, until_async


class RemoteError(Exception):
    """What a node answered in the place of a value: the error's code in Blixard's tree."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


class NodeGone(Exception):
    """The process ended before it answered."""


class PipedProcess(Daemon, abc.ABC):
    """A program that takes requests as JSON lines."""

    def __init__(self, name: str, log: Path) -> None:
        super().__init__(log)
        self.name = name
        self._numbers = itertools.count()
        # Any: what a node answers is the test's affair.
        self._waiting: dict[int, asyncio.Future[Any]] = {}
        self._ready: asyncio.Future[None] | None = None
        self._reading: asyncio.Task[None] | None = None

    @property
    def is_ready(self) -> bool:
        return self.is_running and self._ready.done()

    async def start(self) -> None:
        """Start the process and wait until it is a member that answers."""
        await self.launch()
        assert self._ready is not None
        await asyncio.wait_for(asyncio.shield(self._ready), PATIENCE)

    async def launch(self) -> None:
        """Start the process without waiting."""
        self._ready = asyncio.get_running_loop().create_future()
        await self.spawn(self._command(), stdin=asyncio.subprocess.PIPE, limit=1 << 26)
        self._reading = asyncio.create_task(self._read(self.process, self._ready))

    @abc.abstractmethod
    def _command(self) -> list[str]: ...

    async def _read(self, process: asyncio.subprocess.Process, ready: asyncio.Future[None]) -> None:
        assert process.stdout is not None
        while line := await process.stdout.readline():
            if not line.startswith(b"{"):
                continue  # the engine prints how far it has restored a snapshot
            message = json.loads(line)
            if "ready" in message:
                ready.set_result(None)
            elif (future := self._waiting.pop(message["id"], None)) is not None and not future.done():
                if "error" in message:
                    future.set_exception(RemoteError(message["error"], message["message"]))
                else:
                    future.set_result(message["value"])
        gone = NodeGone(f"{self.name} has ended: {self.log[-2000:]}")
        for future in [*self._waiting.values(), ready]:
            if not future.done():
                future.set_exception(gone)
        self._waiting.clear()

    async def ask(self, operation: str, *, seconds: float = PATIENCE, **arguments: Any) -> Any:
        """Return the node's answer. Raises ``RemoteError``, ``NodeGone`` when it ends before, or ``TimeoutError``."""
        assert self.process is not None
        assert self.process.stdin is not None
        if self._reading is None or self._reading.done():
            raise NodeGone(f"{self.name} does not run")
        number = next(self._numbers)
        future = self._waiting[number] = asyncio.get_running_loop().create_future()
        self.process.stdin.write(json.dumps({"id": number, "operation": operation, **arguments}).encode() + b"\n")
        return await asyncio.wait_for(future, seconds)

    async def write(self, sql: str, **params: Any) -> list[list[Any]]:
        rows: list[list[Any]] = await self.ask("write", name="write", sql=sql, params=params)
        return rows

    async def read(self, sql: str, *, name: str = "read", **params: Any) -> list[list[Any]]:
        """Read at the leader, or with the name ``count_jobs`` at this node."""
        rows: list[list[Any]] = await self.ask("read", name=name, sql=sql, params=params)
        return rows

    async def status(self) -> dict[str, Any]:
        status: dict[str, Any] = await self.ask("status")
        return status

    async def kill(self) -> None:
        """End it as a crash would, and wait until it is gone. Harmless when it is gone already."""
        await super().kill()
        if self._reading is not None:
            await asyncio.wait([self._reading])
        for future in [*self._waiting.values(), *([self._ready] if self._ready else [])]:
            if future.done() and not future.cancelled():
                future.exception()  # nobody may have waited for it


class NodeProcess(PipedProcess):
    """One node. Made by ``Cluster``."""

    def __init__(self, settings: NodeSettings, directory: Path, migrations: Path) -> None:
        node_id = settings.node_id
        super().__init__(f"node {node_id}", directory / f"node-{node_id}.log")
        self.node_id = node_id
        self.settings = settings
        self._settings_file = directory / f"node-{node_id}.json"
        self.meet(settings.members)
        self._migrations = migrations

    def meet(self, members: tuple[Member, ...]) -> None:
        """Let it know these nodes from its next start on."""
        self.settings = msgspec.structs.replace(self.settings, members=members)
        self._settings_file.write_bytes(msgspec.json.encode(self.settings, enc_hook=str))

    def _command(self) -> list[str]:
        return [sys.executable, "-m", "tests.cluster.node_program", str(self._settings_file), str(self._migrations)]


class Cluster:
    """Some nodes in one directory. ``stop`` kills what still runs."""

    def __init__(self, directory: Path, schema: str, *, entries_until_snapshot: int = 5_000) -> None:
        self._directory = directory
        self._entries_until_snapshot = entries_until_snapshot
        self._migrations = directory / "migrations"
        self._migrations.mkdir(parents=True)
        (self._migrations / "0001_test.sql").write_text("-- phase: before\n" + schema)
        self.nodes: list[NodeProcess] = []

    async def start(self, count: int = 3) -> None:
        members = tuple(make_member(number) for number in range(1, count + 1))
        self.nodes = [self._make(number, members) for number in range(1, count + 1)]
        await asyncio.gather(*(node.start() for node in self.nodes))

    async def add(self) -> NodeProcess:
        """Start one more node. The others are not told: they learn of it when it joins."""
        member = make_member(max(node.node_id for node in self.nodes) + 1)
        members = (*self.nodes[0].settings.members, member)
        node = self._make(member.id, members)
        self.nodes.append(node)
        await node.start()
        return node

    def _make(self, node_id: int, members: tuple[Member, ...]) -> NodeProcess:
        settings = make_settings(node_id, members, self._directory / f"node-{node_id}")
        settings = msgspec.structs.replace(settings, entries_until_snapshot=self._entries_until_snapshot)
        return NodeProcess(settings, self._directory, self._migrations)

    async def stop(self) -> None:
        await asyncio.gather(*(node.kill() for node in self.nodes))

    async def find_leader(self, among: Sequence[NodeProcess] | None = None) -> NodeProcess:
        """Return the node that the others take for the leader, once they agree on one of them."""
        nodes = list(self.nodes if among is None else among)

        async def agreed() -> NodeProcess | None:
            leaders = {(await node.status())["leader"] for node in nodes}
            return next((node for node in nodes if {node.node_id} == leaders), None)

        return await until_async(agreed, "the nodes agree on a leader")

    async def settle(self) -> None:
        """Wait until all nodes have applied what the leader's log holds."""
        leader = await self.find_leader()
        last = (await leader.status())["last_log"]
        for node in self.nodes:
            await wait_applied(node, last)

    async def contents(self, sql: str) -> list[list[list[Any]]]:
        """Return the rows of a query as each node has them by itself, once all have the same."""
        await self.settle()
        return [await node.read(sql, name="count_jobs") for node in self.nodes]


async def wait_applied(node: NodeProcess, last: int) -> None:
    async def applied() -> int:
        return (await node.status())["last_applied"] or 0

    async def has_applied() -> bool:
        return await applied() >= last

    await until_async(has_applied, f"node {node.node_id} applies entry {last}", progress=applied)
