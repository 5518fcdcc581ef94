"""The server's listening sockets, each served by its own uvicorn instance."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import time
from collections.abc import Iterator
from email.utils import formatdate
from pathlib import Path

import uvicorn

from blixard.errors import ConfigError
from blixard.server.api.http.asgi import Application
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.connection import HttpConnection, ListenerState
from blixard.system.platforms import IS_MACOS
from blixard.system.unix_sockets import socket_address

BACKLOG = 2048
MAX_SOCKET_COPIES = 31
"""uvloop accepts one connection per descriptor and iteration, which leaves renewals in the backlog of a busy server."""
OPEN_FILES_PER_COPY = 512
KEEP_ALIVE_SECONDS = 75
SHUTDOWN_SECONDS = 5
CERTIFICATE_SECONDS = 10.0
"""Interval between checks for changed certificate files."""


class _OnDemandDate(ListenerState):
    """Computes the ``Date`` header on demand, whereas uvicorn wakes up every second to refresh it."""

    _second = 0
    _headers: list[tuple[bytes, bytes]]

    @property
    def default_headers(self) -> list[tuple[bytes, bytes]]:
        if (now := int(time.time())) != self._second:
            self._second, self._headers = now, [(b"date", formatdate(now, usegmt=True).encode())]
        return self._headers

    @default_headers.setter
    def default_headers(self, value: list[tuple[bytes, bytes]]) -> None:
        """Ignore the empty list that uvicorn assigns at initialization."""


class HttpListener(uvicorn.Server):
    """A uvicorn server on one bound socket. The owner handles signals, and calls ``check_uvicorn`` first."""

    connection_class = HttpConnection

    def __init__(self, app: Application, bound: socket.socket, *, certificate: Certificate | None = None) -> None:
        super().__init__(
            uvicorn.Config(
                app,
                http=self.connection_class,
                ws="none",
                lifespan="off",
                interface="asgi3",
                log_config=None,
                log_level="warning",
                access_log=False,
                server_header=False,
                proxy_headers=False,  # Proxy headers are handled in client_address.py.
                backlog=BACKLOG,
                timeout_keep_alive=KEEP_ALIVE_SECONDS,
                timeout_graceful_shutdown=SHUTDOWN_SECONDS,
                ssl_certfile=certificate.files[0] if certificate else None,
                ssl_keyfile=certificate.files[1] if certificate else None,
            )
        )
        self.server_state: ListenerState = _OnDemandDate()
        self.certificate = certificate
        self._sockets = [bound]
        self._ready = asyncio.Event()
        self._ending = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start serving, and return once connections are being accepted."""
        count = min(MAX_SOCKET_COPIES, os.sysconf("SC_OPEN_MAX") // OPEN_FILES_PER_COPY)
        self._sockets += [self._sockets[0].dup() for _ in range(count)]
        self._task = asyncio.create_task(self.serve(sockets=self._sockets), name="listener")
        ready = asyncio.create_task(self._ready.wait(), name="listener-ready")
        try:
            await asyncio.wait({self._task, ready}, return_when=asyncio.FIRST_COMPLETED)
            if self._task.done():
                await self._task
        finally:
            ready.cancel()

    def request_shutdown(self) -> None:
        """Request shutdown without waiting for it."""
        self.should_exit = self.server_state.is_closing = True
        self._ending.set()

    async def stop(self) -> None:
        """Stop accepting connections and give active requests five seconds. Idempotent; safe before ``start``."""
        self.request_shutdown()
        task, self._task = self._task, None
        if task is not None:
            await task
        for each in self._sockets:
            each.close()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        if self.certificate is not None and self.config.ssl is not None:
            self.certificate.install_on(self.config.ssl)
        await super().startup(sockets=sockets)
        self._ready.set()

    async def main_loop(self) -> None:
        """Wait for shutdown and reload the certificate periodically. uvicorn's own loop polls ten times a second."""
        self._ready.set()  # in case an untested uvicorn has bypassed ``startup``
        while not self.should_exit:
            if self.certificate is not None:
                self.certificate.renew()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._ending.wait(), CERTIFICATE_SECONDS if self.certificate else None)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def bind_tcp(host: str, port: int) -> socket.socket:
    """Return a socket listening on ``host:port``, or raise ``ConfigError``."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        bound = socket.socket(family, kind, protocol)
    except OSError as error:
        raise ConfigError(f"server.host: {host!r} is not an address of this host: {error}") from error
    try:
        if IS_MACOS and port:
            _check_wildcard_is_free(family, port)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
        # Listen now to detect conflicts: two sockets can bind the same port, but only one can listen on it.
        bound.listen(BACKLOG)
    except OSError as error:
        bound.close()
        raise _bind_error(host, port, error) from error
    bound.setblocking(False)
    return bound


def _check_wildcard_is_free(family: socket.AddressFamily, port: int) -> None:
    """Raise ``OSError`` if another program has the port on all addresses. The probe never listens.

    macOS would allow binding one of those addresses, which would take that program's traffic.
    """
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("", port))


def _bind_error(host: str, port: int, error: OSError) -> ConfigError:
    if error.errno == errno.EADDRINUSE:
        return ConfigError(
            f"port {port} on {host} is in use by another program",
            hint="stop that program, or choose another port: BLIXARD_SERVER__PORT=3021 (0 picks a free port)",
        )
    if error.errno in {errno.EACCES, errno.EPERM}:
        return ConfigError(
            f"cannot bind to port {port}: {error.strerror}", hint="ports below 1024 require elevated privileges"
        )
    return ConfigError(f"cannot listen on {host}:{port}: {error.strerror or error}", hint="check server.host")


def bind_unix(path: Path) -> socket.socket:
    """Return a socket listening on ``path`` with mode 0600.

    The caller must hold the directory's lock, because an existing file is replaced as stale.
    """
    # Bind under a hidden name, and rename only after the mode is set.
    hidden = path.with_name(f".{path.name}")
    path.unlink(missing_ok=True)
    bound = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    hidden.unlink(missing_ok=True)
    try:
        with socket_address(hidden) as address:
            bound.bind(address)
        hidden.chmod(0o600)
        bound.listen(BACKLOG)
        hidden.rename(path)
    except OSError as error:
        bound.close()
        raise ConfigError(f"cannot create the socket {path}: {error.strerror or error}") from error
    bound.setblocking(False)
    return bound
