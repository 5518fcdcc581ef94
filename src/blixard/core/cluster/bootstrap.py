"""Bootstrap the first node of a cluster, either empty or from a standalone host's data."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from blixard import __version__
from blixard.core.cluster.addresses import (
    all_loopback,
    certificate_hosts,
    check_host,
    check_node,
    check_ports_free,
    split_address,
)
from blixard.core.cluster.certificates import Authority, key_digest, make_authority, make_csr, make_key, sign_node
from blixard.core.cluster.directory import (
    STANDALONE_DATABASE,
    check_no_jobs,
    check_no_node,
    check_not_used,
    count_jobs,
)
from blixard.core.cluster.identity import (
    STORE_NAME,
    Certificates,
    ClusterIdentity,
    Secrets,
    load_identity,
    save_identity,
    store_settings,
)
from blixard.core.cluster.service import NodeClusterService
from blixard.core.services.teams.tokens import TokenService
from blixard.core.storage.hiqlite.availability import require_binding
from blixard.core.storage.hiqlite.settings import NodeSettings
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.cluster import ClusterRepository
from blixard.core.storage.repositories.teams.tokens import TokenRepository
from blixard.core.storage.sealing import KEY_FILE, create_key_file
from blixard.domain.clock import Clock
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE, new_id
from blixard.errors import ConfigError, InvalidRequest
from blixard.protocol.cluster import CreateJoinTokenReply, CreateJoinTokenRequest, NewNode, NodeAddresses
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.system.filesystem import check_local, make_private_directory, write_private
lazy from blixard.core.storage.hiqlite.bootstrap import bootstrap_from
lazy from blixard.core.storage.hiqlite.database import HiqliteDatabase
lazy from blixard.system.filesystem import sync_tree

MAX_NAME_LENGTH = 63
FIRST_TOKEN_USES = 2
"""Enough to grow the cluster to three nodes."""
COPIED_DIRECTORIES = ("blobs", "logs")
KEPT_SUFFIX = ".before-cluster"
TLS_DIRECTORY = "tls"


class BootstrapPlan(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for the first node.

    ``source`` is a standalone data directory whose jobs, history, tokens, blobs and logs are imported. It may be
    ``data_dir`` itself.
    """

    data_dir: Path
    name: str
    listen: str
    addresses: NodeAddresses
    source: Path | None = None
    encrypts: bool = False
    authority: Authority | None = None
    """The CA of an unattended cluster. Such a cluster gets no admin token, because nobody would see it."""


class BootstrapResult(msgspec.Struct, frozen=True, kw_only=True):
    """A newly created cluster.

    ``admin_token`` is returned only once. It is None if the cluster does not use TLS or if valid tokens were imported.
    """

    identity: ClusterIdentity
    jobs: int
    join_token: CreateJoinTokenReply
    admin_token: str | None


async def bootstrap_cluster(plan: BootstrapPlan, clock: Clock) -> BootstrapResult:
    """Create node 1 of a new cluster in ``plan.data_dir``.

    The source is only read; if it is ``data_dir`` itself, its database is kept under another name. Errors roll back all
    changes. If the process is killed, it leaves a directory without ``cluster.json``, which the next attempt reports.

    Raises ``Conflict`` if the directory belongs to a node, is in use, or has jobs and no ``source`` is given;
    ``ConfigError`` if a port is in use or the source is missing; ``InvalidRequest`` for an invalid address; or
    ``NotSupportedHere``.
    """
    check_plan(plan)
    return await create_first_node(plan, clock)


async def create_first_node(plan: BootstrapPlan, clock: Clock) -> BootstrapResult:
    """Like ``bootstrap_cluster``, for a caller that has checked the directory and the ports."""
    jobs = 0 if plan.source is None else count_jobs(plan.source)
    make_private_directory(plan.data_dir)
    with _rollback_on_failure(plan):
        identity, request = await asyncio.to_thread(_write_files, plan, clock)
        settings = _shorten_timeouts(store_settings(identity, plan.data_dir))
        settings = msgspec.structs.replace(settings, may_found=True)
        if plan.source is not None:
            await asyncio.to_thread(_copy_files, plan.source, plan.data_dir)
            await bootstrap_from(plan.source / STANDALONE_DATABASE, settings)
        join_token, admin_token = await _store_initial_records(plan, identity, settings, key_digest(request), clock)
        save_identity(plan.data_dir, identity)
    if plan.source == plan.data_dir:
        _rename_standalone_database(plan.data_dir)
    return BootstrapResult(identity=identity, jobs=jobs, join_token=join_token, admin_token=admin_token)


def check_plan(plan: BootstrapPlan) -> None:
    """Run the checks of ``bootstrap_cluster`` that can be made up front."""
    require_binding()
    if not 1 <= len(plan.name) <= MAX_NAME_LENGTH or not plan.name.isprintable():
        raise InvalidRequest(f"--name must be 1 to {MAX_NAME_LENGTH} printable characters", field="--name")
    check_node(plan.addresses)
    check_listen(plan.listen)
    check_no_node(plan.data_dir)
    check_not_used(plan.data_dir)
    if plan.source is None:
        check_no_jobs(plan.data_dir, hint=f"import them with --from {plan.data_dir}")
    else:
        _check_source(plan.source, plan.data_dir)
    check_local(plan.data_dir)
    check_ports_free(plan.listen, node_ports(plan.addresses))


def check_listen(listen: str) -> None:
    if listen != "0.0.0.0":  # noqa: S104 - compared, not bound
        check_host(listen, field="--listen")


def node_ports(node: NodeAddresses) -> list[int]:
    return [split_address(address, field="address")[1] for address in (node.raft, node.api, node.http)]


def _check_source(source: Path, data_dir: Path) -> None:
    if (node := load_identity(source)) is not None:
        raise ConfigError(
            f"--from: {source} belongs to node {node.node_id} of the cluster {node.cluster_name!r}, not to a "
            "standalone host",
            hint=f"back it up, restore the backup, and pass the restored directory: blixard --data-dir {source} "
            "backup DIR",
        )
    if not (source / STANDALONE_DATABASE).is_file():
        raise ConfigError(
            f"--from: {STANDALONE_DATABASE} not found in {source}",
            hint="specify the data directory of a standalone host",
        )
    check_not_used(source)
    count_jobs(source)
    existing = [name for name in (*COPIED_DIRECTORIES, STANDALONE_DATABASE) if (data_dir / name).exists()]
    if source != data_dir and existing:
        raise ConfigError(
            f"{data_dir} already contains {', '.join(existing)}", hint="use an empty data directory for the node"
        )


@contextlib.contextmanager
def _rollback_on_failure(plan: BootstrapPlan) -> Iterator[None]:
    created = [STORE_NAME, TLS_DIRECTORY]
    if plan.source != plan.data_dir:
        created += [*COPIED_DIRECTORIES, KEY_FILE]
    before = {name for name in created if (plan.data_dir / name).exists()}
    try:
        yield
    except BaseException:
        for name in set(created) - before:
            path = plan.data_dir / name
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
        raise


def _write_files(plan: BootstrapPlan, clock: Clock) -> tuple[ClusterIdentity, str]:
    """Write the CA, this node's certificate and the encryption key. Return the node's identity and its CSR."""
    now = dt.datetime.fromtimestamp(clock.now() / 1e6, tz=dt.UTC)
    identity = ClusterIdentity(
        cluster_id=new_id("cluster"),
        cluster_name=plan.name,
        node_id=plan.addresses.id,
        nodes=(plan.addresses,),
        listen=plan.listen,
        secrets=Secrets(raft=secrets.token_urlsafe(32), api=secrets.token_urlsafe(32)),
        tls=Certificates() if plan.encrypts or not all_loopback(plan.addresses) else None,
        made_by=__version__,
        made_at=now,
    )
    key = make_key()
    request = make_csr(key)
    if identity.tls is not None:
        authority = plan.authority or make_authority(plan.name, identity.cluster_id, now)
        certificate = sign_node(authority, request, identity.node_id, certificate_hosts(plan.addresses), now)
        write_certificates(plan.data_dir, identity.tls, authority, certificate, key)
    if plan.source is not None and plan.source != plan.data_dir and (plan.source / KEY_FILE).exists():
        write_private(plan.data_dir / KEY_FILE, (plan.source / KEY_FILE).read_bytes())
    create_key_file(plan.data_dir / KEY_FILE)
    return identity, request


def write_certificates(data_dir: Path, names: Certificates, authority: Authority, certificate: str, key: str) -> None:
    """Write a node's PEM files, readable by its owner only."""
    make_private_directory(data_dir / TLS_DIRECTORY)
    contents = {
        names.authority: authority.certificate,
        names.authority_key: authority.key,
        names.certificate: certificate,
        names.key: key,
    }
    for name, content in contents.items():
        write_private(data_dir / name, content.encode())


def _copy_files(source: Path, data_dir: Path) -> None:
    """Copy blobs and logs, and sync them to disk."""
    if source == data_dir:
        return

    for name in COPIED_DIRECTORIES:
        if (source / name).is_dir():
            shutil.copytree(source / name, data_dir / name)
            sync_tree(data_dir / name)


def _shorten_timeouts(settings: NodeSettings) -> NodeSettings:
    """Return settings with short timeouts, because a single node has no peers to wait for."""
    return msgspec.structs.replace(settings, heartbeat_seconds=0.05, election_seconds=(0.2, 0.4))


async def _store_initial_records(
    plan: BootstrapPlan, identity: ClusterIdentity, settings: NodeSettings, key: str, clock: Clock
) -> tuple[CreateJoinTokenReply, str | None]:
    """Store the first node's record and the initial tokens."""
    database = HiqliteDatabase(settings)
    try:
        await database.open()
        node = plan.addresses
        first = NewNode(id=1, raft=node.raft, api=node.api, http=node.http, key=key, version=__version__)
        await ClusterRepository(database, STATEMENTS).add_first(first, clock.now())
        service = NodeClusterService(identity, plan.data_dir, database, clock)
        join_token = await service.create_join_token(CreateJoinTokenRequest(uses=FIRST_TOKEN_USES))
        tokens = TokenService(TokenRepository(database, STATEMENTS), clock)
        admin = None
        if identity.tls is not None and plan.authority is None and not await tokens.has_valid_token():
            request = CreateTokenRequest(name="made by cluster init", scopes=(Scope.ADMIN,))
            admin = (await tokens.create(DEFAULT_NAMESPACE, request)).secret
    finally:
        await database.close()
    return join_token, admin


def _rename_standalone_database(data_dir: Path) -> None:
    """Rename the standalone database, so that nothing mistakes it for the live store."""
    for suffix in ("-wal", "-shm", ""):
        path = data_dir / f"{STANDALONE_DATABASE}{suffix}"
        if path.exists():
            path.replace(data_dir / f"{STANDALONE_DATABASE}{KEPT_SUFFIX}{suffix}")
