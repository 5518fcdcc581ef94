"""A cluster of real `blixard serve` processes on loopback, to be used, paused and killed."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.core.cluster.certificates import Authority, make_authority, make_csr, make_key, sign_node
from blixard.core.cluster.identity import Certificates, ClusterIdentity, Secrets, save_identity, store_settings
from blixard.core.cluster.peers import query_peers
from blixard.core.cluster.service import MIN_VOTERS
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.errors import StoreUnavailable
from blixard.protocol.cluster import NodeAddresses
from tests.cluster.addresses import API_PORT, RAFT_PORT, pick_host
from tests.cluster.operator import program
from tests.support.processes import Daemon
from tests.waiting import PATIENCE

LEASE = "30s"
"""Longer than a new leader takes on a loaded machine: else workers end their own jobs in good order, and these run
again.
"""
HTTP_PORT = 7103
ROOT = Path(__file__).parents[2]


def make_identities(count: int, *, tls: bool) -> list[ClusterIdentity]:
    """Return one identity per node of a new cluster, each node on an address of its own."""
    hosts = [pick_host() for _ in range(count)]
    nodes = tuple(
        NodeAddresses(id=number, raft=f"{host}:{RAFT_PORT}", api=f"{host}:{API_PORT}", http=f"{host}:{HTTP_PORT}")
        for number, host in enumerate(hosts, start=1)
    )
    return [
        ClusterIdentity(
            cluster_id="cluster_test",
            cluster_name="test",
            node_id=number,
            nodes=nodes,
            listen=host,
            secrets=Secrets(raft="raft secret of a test", api="api secret of a test"),
            tls=Certificates() if tls else None,
            made_by="0.1.0",
            made_at=dt.datetime(2026, 11, 24, tzinfo=dt.UTC),
        )
        for number, host in enumerate(hosts, start=1)
    ]


def write_certificates(data_dir: Path, identity: ClusterIdentity, authority: Authority) -> None:
    """Give a node its certificate."""
    files, key = Certificates(), make_key()
    host = identity.local_node.http.rpartition(":")[0]
    (data_dir / "tls").mkdir()
    (data_dir / files.key).write_text(key)
    certificate = sign_node(authority, make_csr(key), identity.node_id, [host], dt.datetime.now(dt.UTC))
    (data_dir / files.certificate).write_text(certificate)
    (data_dir / files.authority).write_text(authority.certificate)


def command_spec(script: str, **changes: object) -> JobSpec:
    """Return the spec of a shell script that runs as a plain process."""
    spec = JobSpec(
        name="script",
        payload=CommandPayload(argv=("/bin/sh", "-c", script)),
        requirements=JobRequirements(isolation=Isolation.MINIMAL),
    )
    return msgspec.structs.replace(spec, **changes)


class ServedNode(Daemon):
    """One `blixard serve` on a data directory of its own."""

    def __init__(
        self, directory: Path, identity: ClusterIdentity, *, worker: bool, authority: Authority | None
    ) -> None:
        super().__init__(directory / f"node-{identity.node_id}.log")
        self.node_id = identity.node_id
        self.url = identity.url
        self.data_dir = directory / f"node-{identity.node_id}"
        self.settings = store_settings(identity, self.data_dir)
        self._options = [] if worker else ["--no-worker"]
        save_identity(self.data_dir, identity)
        if authority is not None:
            write_certificates(self.data_dir, identity, authority)

    @property
    def address(self) -> ServerAddress:
        """Where clients reach it, believing the cluster's own authority."""
        authority = self.data_dir / Certificates().authority
        return ServerAddress(url=self.url, ca_file=authority if authority.exists() else None)

    async def start(self) -> None:
        """Start the process and wait until it listens."""
        settings = {
            "BLIXARD_LEASES__DURATION": LEASE,
            "BLIXARD_LOG__FORMAT": "text",
            "BLIXARD_MAINTENANCE__INTERVAL": "50ms",
        }
        await self.spawn(
            program(self.data_dir, "serve", *self._options), ready="listening on", env=os.environ | settings
        )

    async def is_leader(self) -> bool:
        """Say whether it takes itself for the leader. While there is none it is not available."""
        async with HttpClient(self.address) as client:
            with contextlib.suppress(StoreUnavailable):
                return (await client.health()).checks.get("leader") == "here"
        return False


class ServedCluster:
    """Use by ``running``."""

    def __init__(self, directory: Path, count: int, *, worker: bool, tls: bool) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        authority = make_authority("test", "cluster_test", dt.datetime.now(dt.UTC)) if tls else None
        identities = make_identities(count, tls=tls)
        self.nodes = [ServedNode(directory, identity, worker=worker, authority=authority) for identity in identities]

    @property
    def urls(self) -> str:
        """All servers, as ``BLIXARD_SERVER`` takes them."""
        return ",".join(node.url for node in self.nodes)

    async def _found(self) -> None:
        """Write the log of node 1, as `cluster init` does."""
        from blixard.core.storage.hiqlite.database import HiqliteDatabase

        settings = self.nodes[0].settings.with_heartbeat(0.05)
        database = HiqliteDatabase(msgspec.structs.replace(settings, members=settings.members[:1], may_found=True))
        await database.open()
        await database.close()

    async def start(self) -> None:
        if not self.nodes[0].settings.data_dir.exists():
            await self._found()
        await asyncio.gather(*(node.start() for node in self.nodes))
        if len(self.nodes) >= MIN_VOTERS:
            await self.settle()  # before all vote, the first is a majority by itself

    async def settle(self) -> None:
        """Wait until all nodes vote, and have what any of them has had."""
        settings = self.nodes[0].settings
        members, newest = [(member.id, member.api) for member in settings.members], 0
        async with asyncio.timeout(PATIENCE):
            while True:
                heard = (await query_peers(settings, members)).values()
                if len(heard) == len(members) and "learner" not in [node.state for node in heard]:
                    newest = newest or max(node.last_log for node in heard)
                    if min(node.last_applied for node in heard) >= newest:
                        return
                await asyncio.sleep(0.05)  # sleep: neither has an event that another process could wait for

    async def stop(self) -> None:
        await asyncio.gather(*(node.kill() for node in self.nodes))

    async def find_leader(self) -> ServedNode:
        """Return the node that leads, once one does."""
        async with asyncio.timeout(PATIENCE):
            while True:
                for node in self.nodes:
                    if node.is_running and await node.is_leader():
                        return node
                await asyncio.sleep(0.05)  # sleep: an election has no event that could be waited for

    async def bring_back(self, node: ServedNode) -> None:
        """Let a paused node go on, or start a dead one again."""
        if node.is_running:
            node.send(signal.SIGCONT)
        else:
            await node.start()


@contextlib.asynccontextmanager
async def running(
    directory: Path, *, count: int = 3, worker: bool = False, tls: bool = False
) -> AsyncIterator[ServedCluster]:
    """Start a cluster; kill what still runs of it at the end."""
    cluster = ServedCluster(directory, count, worker=worker, tls=tls)
    try:
        await cluster.start()
        yield cluster
    finally:
        await cluster.stop()
