"""Starts a cluster node, which answers liveness probes while it waits for its peers."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable

import msgspec

from blixard import __version__
from blixard.config.settings import ClusterSettings, Settings
from blixard.core.cluster.addresses import check_host
from blixard.core.cluster.certificates import renew_certificate
from blixard.core.cluster.formation import EMPTY_PATH, Formation
from blixard.core.cluster.identity import ClusterIdentity, load_identity
from blixard.core.services.control_plane import ControlPlane
from blixard.domain.clock import Clock
from blixard.errors import ConfigError, StoreDiverged, StoreUnavailable
from blixard.protocol import routes
from blixard.protocol.system import Health
from blixard.protocol.transport.node_transport import NODE_NAME
from blixard.protocol.transport.problems import problem_from_error
from blixard.server.api.http.asgi import HTTPScope, Receive
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.listeners import HttpListener, bind_tcp
from blixard.server.api.http.middleware import ServerMiddleware
from blixard.server.api.http.response import Response, problem_response
from blixard.server.api.http.uvicorn_check import check_uvicorn
from blixard.server.api.operation import get_exchange
from blixard.system.platforms import require_linux
from blixard.telemetry import Logger, LogThrottle

REOPEN_SECONDS = 5.0
_log = Logger("blixard.cluster")


async def prepare_node(settings: Settings, clock: Clock) -> ClusterIdentity | None:
    """Return this node's identity, creating or joining the configured cluster if needed. None means standalone."""
    data_dir, names = settings.storage.data_dir, settings.cluster.names
    for name in names:
        check_host(name, field="cluster.names")
    identity = load_identity(data_dir)
    if identity is not None or settings.cluster.peers:
        require_linux("a cluster node")
    if settings.cluster.peers:
        formation = Formation(settings, clock)
        if identity is None:
            formation.check_empty()
            with formation.temporary_certificate() as pem, bind_tcp(formation.listen, settings.server.port) as tcp:
                certificate = Certificate(pem, pem)
                await check_uvicorn([formation.listen], certificate)
                async with respond_while_starting(tcp, certificate, formation.confirm_empty):
                    identity = await formation.run()
        formation.check_member(identity)
    if names and (identity is None or identity.tls is None):
        raise ConfigError("cluster.names is set, but this server is not a node of an encrypted cluster")
    if identity is None and settings.cluster.heartbeat != ClusterSettings().heartbeat:
        raise ConfigError("cluster.heartbeat is set, but this server is not a node of a cluster")
    if identity is not None:
        if settings.server.tls_certificate is not None:
            names = (*names, NODE_NAME)
        renew_certificate(identity, data_dir, clock, names)
    return identity


async def open_unattended(plane: ControlPlane) -> None:
    """Open the store, however long that takes. Nodes that exit and restart with a backoff could miss each other."""
    throttle = LogThrottle()
    while True:
        try:
            return await plane.open()
        except StoreDiverged:
            raise
        except StoreUnavailable as error:
            if throttle.admit(error.message):
                _log.warning("cannot open the store; retrying", reason=error.message, hint=error.hint)
        await asyncio.sleep(REOPEN_SECONDS)


@contextlib.asynccontextmanager
async def respond_while_starting(
    tcp: socket.socket, certificate: Certificate | None, confirm_empty: Callable[[str], bytes | None] = lambda _: None
) -> AsyncIterator[None]:
    """Pass liveness probes on a socket, and respond to API requests with 503. The socket stays open afterwards.

    If the block raises ``StoreDiverged``, respond with that error until cancelled, so that the peers can report it.
    """
    error = StoreUnavailable("this node is starting and waits for the other nodes", hint="see its log for details")

    async def respond(scope: HTTPScope, receive: Receive) -> Response:
        del receive
        path = scope["path"]
        if path == routes.LIVE.url():
            health = Health(status="ok", version=__version__)
            return Response(200, msgspec.json.encode(health), content_type=routes.JSON)
        if path.startswith(EMPTY_PATH) and (proof := confirm_empty(path.removeprefix(EMPTY_PATH))):
            return Response(200, proof, content_type=routes.BLOB)
        problem = problem_from_error(error, request_id=get_exchange(scope).request_id)
        return problem_response(problem, [(b"retry-after", b"1")])

    listener = HttpListener(ServerMiddleware(respond, trusted=False), tcp.dup(), certificate=certificate)
    try:
        await listener.start()
        yield
    except StoreDiverged as divergence:
        error = divergence
        _log.error(error.message, hint=error.hint)
        await asyncio.Event().wait()
    finally:
        await listener.stop()
