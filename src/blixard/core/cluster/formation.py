"""Turn an empty data directory into a node without an operator, using ``cluster.peers`` and a shared CA."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

from blixard.config.settings import Settings
from blixard.core.cluster.addresses import check_host, check_node, check_ports_free, default_listen, default_ports
from blixard.core.cluster.bootstrap import BootstrapPlan, create_first_node, node_ports
from blixard.core.cluster.certificates import (
    derive_secret,
    fingerprint,
    load_authority,
    make_csr,
    make_key,
    sign_node,
)
from blixard.core.cluster.directory import STANDALONE_DATABASE, check_no_node
from blixard.core.cluster.identity import FIRST_NODE, STORE_NAME, ClusterIdentity
from blixard.core.cluster.join_token import JoinToken
from blixard.core.cluster.joining import JoinPlan, create_joined_node
from blixard.core.cluster.start_checks import REQUEST_TIMEOUT, fetch_greeting
from blixard.core.services.views import to_datetime
from blixard.core.storage.hiqlite.availability import require_binding
from blixard.core.storage.hiqlite.member_files import clear_membership
from blixard.domain.clock import Clock
from blixard.errors import BlixardError, ConfigError, Conflict
from blixard.protocol.cluster import NodeAddresses
from blixard.protocol.transport.connections import make_ssl_context
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS, ShortHttpClient
from blixard.system.filesystem import check_local, sync_path, write_private
from blixard.telemetry import Logger

EMPTY_PATH = "/peer/v1/empty/"
"""Followed by a nonce. Only a node without data responds to it."""
CREATING_MARKER = "creating-cluster"
"""Exists while the first node's store is being created, so that a half-made store is not mistaken for data."""
RETRY_SECONDS = 1.0
_log = Logger("blixard.cluster")


class Formation:
    """Creates or joins the configured cluster. The caller holds the data directory's lock."""

    def __init__(self, settings: Settings, clock: Clock) -> None:
        """Raises ``ConfigError`` or ``InvalidRequest`` for invalid settings."""
        cluster = settings.cluster
        assert cluster.ca_certificate is not None
        assert cluster.ca_key is not None
        if settings.server.tls_certificate is not None:
            raise ConfigError(
                "server.tls_certificate cannot be used with cluster.peers, because nodes trust only the cluster's CA",
                hint="add the names that clients use to cluster.names, or terminate TLS in a proxy",
            )
        for peer in cluster.peers:
            check_host(peer, field="cluster.peers")
        self._cluster, self._port, self._data_dir = cluster, settings.server.port, settings.storage.data_dir
        self._clock = clock
        self._store_id = settings.storage.id
        self._authority = load_authority(cluster.ca_certificate, cluster.ca_key, to_datetime(clock.now()))
        self._trust = make_ssl_context(cluster.ca_certificate)
        self._proof_key = derive_secret(self._authority, "empty").encode()
        self._is_empty = True
        self.listen = "::" if settings.server.host == "::" else default_listen(cluster.address)

    def check_member(self, identity: ClusterIdentity) -> None:
        """Raise ``ConfigError`` if the settings contradict the node that the directory already holds."""
        self._remove_marker()
        if identity.local_node.http != self._addresses().http:
            raise ConfigError(
                f"{self._data_dir} belongs to the node at {identity.local_node.http}, not {self._addresses().http}",
                hint="correct cluster.address and server.port, or use this node's own data directory",
            )
        own = identity.tls and fingerprint((self._data_dir / identity.tls.authority).read_text())
        if own != fingerprint(self._authority.certificate):
            raise ConfigError(
                "cluster.ca_certificate is not the CA that this cluster was created with",
                hint=f"restore the CA from authority.crt and authority.key in {self._data_dir / 'tls'}",
            )

    def check_empty(self) -> None:
        """Raise an error unless the directory can become a new node."""
        if (self._data_dir / STANDALONE_DATABASE).exists():
            raise Conflict(
                f"cluster.peers is set, but {self._data_dir} holds the data of a standalone server",
                hint="use an empty data directory, or import the data with `blixard cluster init --from`",
            )
        if (self._data_dir / CREATING_MARKER).exists():
            shutil.rmtree(self._data_dir / STORE_NAME, ignore_errors=True)
            clear_membership(self._data_dir / STORE_NAME)
        check_no_node(self._data_dir)
        self._remove_marker()
        check_local(self._data_dir)
        check_node(self._addresses())
        check_ports_free(self.listen, node_ports(self._addresses()))
        require_binding()

    @contextlib.contextmanager
    def temporary_certificate(self) -> Iterator[Path]:
        """Yield a PEM file with a key and a certificate, for responding before this host is a node."""
        key, path, now = make_key(), self._data_dir / "forming.pem", to_datetime(self._clock.now())
        certificate = sign_node(self._authority, make_csr(key), 0, [self._cluster.address, *self._cluster.names], now)
        write_private(path, (key + certificate).encode())
        try:
            yield path
        finally:
            path.unlink()

    def confirm_empty(self, nonce: str) -> bytes | None:
        """Return proof that this node has no data, or None while it may be receiving some."""
        return self._sign(self._cluster.address, nonce) if self._is_empty else None

    async def run(self) -> ClusterIdentity:
        """Wait until this host has become a node, however long that takes."""
        logged = ""
        while isinstance(result := await self.try_once(), str):
            if result != logged:
                _log.warning("not yet a member of a cluster", reason=result)
            logged = result
            await asyncio.sleep(RETRY_SECONDS)
        return result

    async def try_once(self) -> ClusterIdentity | str:
        """Join a running peer, or create the cluster if that is safe. Otherwise return the reason for waiting."""
        first, own = self._cluster.peers[0], self._cluster.address
        others = [peer for peer in self._cluster.peers if peer != own]
        async with ShortHttpClient(REQUEST_TIMEOUT, self._trust) as client:
            greetings = await asyncio.gather(*(fetch_greeting(client, self._url(peer)) for peer in others))
            if running := {peer: found.cluster_id for peer, found in zip(others, greetings, strict=True) if found}:
                return await self._join(running)
            reasons = await asyncio.gather(*(self._find_objection(client, peer) for peer in others))
        if any(reasons):
            return f"no peer is running, and not all are known to be empty: {'; '.join(filter(None, reasons))}"
        if self._store_id:
            return f"all peers are empty, but storage.id is set; mount the volumes of {self._store_id}, or unset it"
        return await self._create() if own == first else f"waiting for {first} to create the cluster"

    async def _find_objection(self, client: ShortHttpClient, peer: str) -> str:
        """Return why a peer may hold data, or an empty string if it proves that it does not."""
        nonce = secrets.token_hex(16)
        try:
            response = await client.request(self._url(peer) + EMPTY_PATH + nonce)
        except TRANSPORT_ERRORS as error:
            return f"{peer}: {error}"
        if not response.is_success:
            return f"{peer} has data and is starting"
        is_proven = hmac.compare_digest(response.body, self._sign(peer, nonce))
        return "" if is_proven else f"{peer} has a different cluster.peers or cluster.address"

    def _sign(self, peer: str, nonce: str) -> bytes:
        # The list is included because nodes with different lists could each consider themselves first.
        return hmac.digest(self._proof_key, ascii((peer, self._cluster.peers, nonce)).encode(), "sha256")

    async def _create(self) -> ClusterIdentity:
        self._is_empty = False
        write_private(self._data_dir / CREATING_MARKER, b"")
        plan = BootstrapPlan(
            data_dir=self._data_dir,
            name="blixard",
            listen=self.listen,
            addresses=self._addresses(FIRST_NODE),
            encrypts=True,
            authority=self._authority,
        )
        identity = (await create_first_node(plan, self._clock)).identity
        self._remove_marker()
        _log.info("created the cluster", cluster=identity.cluster_id)
        return identity

    async def _join(self, running: dict[str, str]) -> ClusterIdentity | str:
        self._is_empty = False
        digest, secret = fingerprint(self._authority.certificate), derive_secret(self._authority, "join")
        reasons = []
        for peer, cluster_id in running.items():
            if self._store_id not in ("", cluster_id):
                reasons.append(f"storage.id is {self._store_id}, but {peer} belongs to {cluster_id}")
                continue
            token = JoinToken(cluster_id=cluster_id, url=self._url(peer), fingerprint=digest, secret=secret)
            plan = JoinPlan(token=token, data_dir=self._data_dir, listen=self.listen, addresses=self._addresses())
            try:
                identity = await asyncio.to_thread(create_joined_node, plan, self._clock)
            except BlixardError as error:
                reasons.append(f"cannot join {peer}: {error.message}")
            else:
                _log.info("joined the cluster", cluster=cluster_id, node=identity.node_id)
                return identity
        self._is_empty = True
        return "; ".join(reasons)

    def _remove_marker(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            (self._data_dir / CREATING_MARKER).unlink()
            sync_path(self._data_dir)

    def _url(self, peer: str) -> str:
        return f"https://{peer}:{self._port}"

    def _addresses(self, node_id: int = 0) -> NodeAddresses:
        http, raft, api = (f"{self._cluster.address}:{port}" for port in (self._port, *default_ports(self._port)))
        return NodeAddresses(id=node_id, http=http, raft=raft, api=api)
