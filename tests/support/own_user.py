"""HTTP clients for a test that acts as the server's own user, without a token.

Like Blixard's own clients, they use the Unix socket that a 401 names. A test of what other callers may do
uses ``httpx`` itself.
"""

from __future__ import annotations

import contextlib
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import httpx

from blixard.protocol.transport.loopback import SOCKET_HEADER
from blixard.system.unix_sockets import socket_address
from tests.support import path_keys
from tests.waiting import PATIENCE

# Any: the options of httpx's clients and requests.


def _find_socket(response: httpx.Response) -> Path | None:
    return Path(unquote(path)) if (path := response.headers.get(SOCKET_HEADER)) else None


def _probe(request: httpx.Request) -> httpx.Request:
    return httpx.Request("GET", request.url.join("/api/v1/whoami"), extensions=request.extensions)


def _is_tokenless(request: httpx.Request) -> bool:
    return "authorization" not in request.headers and "blixard_login" not in request.headers.get("cookie", "")


def _for_socket(request: httpx.Request) -> httpx.Request:
    """Return a copy without TLS, whose connection closes with the response."""
    url, headers = request.url.copy_with(scheme="http"), {**request.headers, "connection": "close"}
    return httpx.Request(request.method, url, headers=headers, stream=request.stream, extensions=request.extensions)


class _Transport(httpx.HTTPTransport):
    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if _is_tokenless(request):
            refusal = super().handle_request(_probe(request))
            refusal.read()
            if found := _find_socket(refusal):
                with socket_address(found) as path:
                    return httpx.HTTPTransport(uds=path).handle_request(_for_socket(request))
        return super().handle_request(request)


class _AsyncTransport(httpx.AsyncHTTPTransport):
    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if _is_tokenless(request):
            refusal = await super().handle_async_request(_probe(request))
            await refusal.aread()
            if found := _find_socket(refusal):
                with socket_address(found) as path:
                    return await httpx.AsyncHTTPTransport(uds=path).handle_async_request(_for_socket(request))
        return await super().handle_async_request(request)


def client(**options: Any) -> httpx.Client:
    options = {"timeout": PATIENCE, "trust_env": False, "event_hooks": path_keys.HOOKS, **options}
    return httpx.Client(transport=_Transport(verify=False), **options)


def async_client(**options: Any) -> httpx.AsyncClient:
    transport = _AsyncTransport(verify=False)
    return httpx.AsyncClient(transport=transport, **{"timeout": PATIENCE, "trust_env": False, **options})


def request(method: str, url: str, **options: Any) -> httpx.Response:
    with client() as http:
        return http.request(method, url, **options)


def get(url: str, **options: Any) -> httpx.Response:
    return request("GET", url, **options)


def create_token(url: str, scope: str = "admin") -> str:
    """Return the secret of a new token, for a program that can only use TCP."""
    made = request("POST", f"{url}/api/v1/tokens", json={"name": "test", "scopes": [scope]})
    secret: str = made.raise_for_status().json()["secret"]
    return secret


def create_link(url: str) -> str:
    """Return a link that signs a browser in to the dashboard."""
    link: str = request("POST", f"{url}/api/v1/sign-in/link").raise_for_status().json()["url"]
    return link


@contextlib.contextmanager
def forwarded(target: Path | tuple[str, int]) -> Iterator[str]:
    """Yield the URL of a port that forwards to a server's Unix socket or TCP address, as ``socat`` does."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            is_path = isinstance(target, Path)
            with socket.socket(socket.AF_UNIX if is_path else socket.AF_INET) as upstream, contextlib.suppress(OSError):
                upstream.connect(str(target) if isinstance(target, Path) else target)
                other = {upstream: self.request, self.request: upstream}
                while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                    other[ready].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
