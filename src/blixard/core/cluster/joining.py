"""Join a running cluster through the node that a join token names."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import ssl
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from blixard import __version__
from blixard.core.cluster.addresses import check_node, check_ports_free
from blixard.core.cluster.bootstrap import TLS_DIRECTORY, check_listen, node_ports, write_certificates
from blixard.core.cluster.certificates import Authority, fingerprint, make_csr, make_key
from blixard.core.cluster.directory import check_no_jobs, check_no_node, check_not_used
from blixard.core.cluster.identity import Certificates, ClusterIdentity, Secrets, save_identity
from blixard.core.cluster.join_token import JoinToken
from blixard.core.storage.hiqlite.availability import require_binding
from blixard.core.storage.sealing import KEY_FILE
from blixard.domain.clock import Clock
from blixard.errors import CallerError, ConfigError, Conflict, ServerUnreachable
from blixard.protocol import routes
from blixard.protocol.cluster import Greeting, JoinReply, JoinRequest, NodeAddresses
from blixard.protocol.route import Route
from blixard.protocol.transport.connections import NotTrusted
from blixard.protocol.transport.problems import Problem, error_from_problem
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS, HttpReply, ShortHttpClient
from blixard.system.filesystem import check_local, make_private_directory, write_private

REQUEST_TIMEOUT = 30.0
MAX_ATTEMPTS = 3
"""Number of attempts to send the join request. It is idempotent, because its key identifies the host."""
R = TypeVar("R")


class JoinPlan(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for the new node. If ``addresses.id`` is 0, the cluster assigns the next id."""

    token: JoinToken
    data_dir: Path
    listen: str
    addresses: NodeAddresses


def join_cluster(plan: JoinPlan, clock: Clock, *, version: str = "") -> ClusterIdentity:
    """Set up ``plan.data_dir`` as a new node, which becomes a member when it starts.

    Calling this again after an interruption resumes with the same node and does not use the token twice.

    Raises ``Conflict`` if the directory belongs to a node or has jobs, if the token is for another cluster, or for a
    version, clock or address conflict; ``Unauthenticated`` for a bad token; ``ConfigError`` if a port is in use; or
    ``ServerUnreachable``. The directory does not become a node's on error.
    """
    check_plan(plan)
    return create_joined_node(plan, clock, version=version)


def create_joined_node(plan: JoinPlan, clock: Clock, *, version: str = "") -> ClusterIdentity:
    """Like ``join_cluster``, for a caller that has checked the directory and the ports."""
    authority = _fetch_authority(plan.token)
    make_private_directory(plan.data_dir)
    key = _load_or_create_key(plan.data_dir)
    try:
        reply = _request_join(plan, authority, key, clock, version or __version__)
    except CallerError:
        _delete_key(plan.data_dir)
        raise
    return _save(plan, reply, key, clock)


def check_plan(plan: JoinPlan) -> None:
    """Run the checks of ``join_cluster`` that need no contact with the cluster."""
    require_binding()
    check_node(plan.addresses)
    check_listen(plan.listen)
    check_no_node(plan.data_dir, joins=plan.token.cluster_id)
    check_not_used(plan.data_dir)
    check_no_jobs(
        plan.data_dir,
        hint="join with an empty data directory; to create a cluster from these jobs, use "
        "`blixard cluster init --from` instead",
    )
    check_local(plan.data_dir)
    check_ports_free(plan.listen, node_ports(plan.addresses))


def _fetch_authority(token: JoinToken) -> str:
    """Fetch the cluster's CA certificate before any secret is sent.

    Raises ``Conflict`` if the cluster id or the fingerprint does not match the token.
    """
    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE  # the certificate is checked by its fingerprint instead
    greeting = _send_request(token.url, routes.GREETING, Greeting, unverified)
    if greeting.cluster_id != token.cluster_id:
        raise Conflict(
            f"the node at {token.url} belongs to another cluster ({greeting.cluster_name!r}), not the one that issued "
            "the token",
            hint="create a token on a node of the cluster that you want to join: `blixard cluster token`",
        )
    if token.fingerprint and fingerprint(greeting.authority) != token.fingerprint:
        raise Conflict(
            f"the server at {token.url} does not belong to the token's cluster: its CA fingerprint does not match",
            hint="the connection may have been intercepted; create a new token and connect to the node directly",
        )
    return greeting.authority


def _request_join(plan: JoinPlan, authority: str, key: str, clock: Clock, version: str) -> JoinReply:
    trust = ssl.create_default_context(cadata=authority) if authority else None
    request = make_csr(key)
    for remaining in reversed(range(MAX_ATTEMPTS)):
        body = JoinRequest(
            secret=plan.token.secret,
            version=version,
            now=_now(clock),
            raft=plan.addresses.raft,
            api=plan.addresses.api,
            http=plan.addresses.http,
            request=request,
            node_id=plan.addresses.id or None,
        )
        try:
            return _send_request(plan.token.url, routes.JOIN_CLUSTER, JoinReply, trust, body)
        except ServerUnreachable:
            if not remaining:
                raise
    raise AssertionError("unreachable: the last try returns or raises")


def _send_request(
    url: str,
    route: Route[Any, R],  # The body type varies by route.
    kind: type[R],
    trust: ssl.SSLContext | None,
    body: msgspec.Struct | None = None,
) -> R:
    async def send() -> HttpReply:
        async with ShortHttpClient(REQUEST_TIMEOUT, trust or True) as client:
            return await client.request(url + route.url(), route.method, body=body)

    try:
        response = asyncio.run(send())
    except TRANSPORT_ERRORS as error:
        raise _unreachable_error(url, error) from error
    if response.headers.get(routes.PROTOCOL_HEADER) != routes.PROTOCOL_VERSION:
        raise Conflict(f"the server at {url} is not a compatible Blixard server", hint="check the address in the token")
    try:
        if not response.is_success:
            raise error_from_problem(msgspec.json.decode(response.body, type=Problem))
        return msgspec.json.decode(response.body, type=kind)
    except msgspec.DecodeError as error:
        raise Conflict(
            f"invalid response from {url}: {error}",
            hint="install the Blixard version that the cluster runs",
        ) from error


def _unreachable_error(url: str, error: Exception) -> ServerUnreachable | ConfigError:
    if isinstance(error, NotTrusted):
        return ConfigError(
            f"the server at {url} presented a certificate that the cluster's CA did not sign: {error}",
            hint="tokens refer to the issuing node; create the token on a node without a custom server.tls_certificate",
        )
    return ServerUnreachable(
        f"no response from {url}: {error}",
        hint="check that `blixard serve` is running there and that its port is reachable from this host",
    )


def _load_or_create_key(data_dir: Path) -> str:
    """Return the key left by an interrupted attempt, or generate one and write it to disk."""
    path = data_dir / Certificates().key
    with contextlib.suppress(FileNotFoundError):
        return path.read_text()
    make_private_directory(data_dir / TLS_DIRECTORY)
    key = make_key()
    write_private(path, key.encode())
    return key


def _delete_key(data_dir: Path) -> None:
    (data_dir / Certificates().key).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        (data_dir / TLS_DIRECTORY).rmdir()


def _save(plan: JoinPlan, reply: JoinReply, key: str, clock: Clock) -> ClusterIdentity:
    tls = Certificates() if reply.authority else None
    if tls is not None:
        authority = Authority(certificate=reply.authority, key=reply.authority_key)
        write_certificates(plan.data_dir, tls, authority, reply.certificate, key)
    if reply.sealing_keys:
        write_private(plan.data_dir / KEY_FILE, reply.sealing_keys.encode())
    identity = ClusterIdentity(
        cluster_id=reply.cluster_id,
        cluster_name=reply.cluster_name,
        node_id=reply.node_id,
        nodes=reply.nodes,
        listen=plan.listen,
        secrets=Secrets(raft=reply.raft_secret, api=reply.api_secret),
        tls=tls,
        made_by=__version__,
        made_at=_now(clock),
    )
    save_identity(plan.data_dir, identity)
    return identity


def _now(clock: Clock) -> dt.datetime:
    return dt.datetime.fromtimestamp(clock.now() / 1e6, tz=dt.UTC)
