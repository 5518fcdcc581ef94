"""Serves each sandbox port under its own host name, so that it shares no origin with the API or other sandboxes."""

from __future__ import annotations

import re
import time
from urllib.parse import unquote

from blixard.core.operations.host_access import HostAccess
from blixard.errors import BlixardError, CallerError, Unauthenticated
from blixard.protocol.ports import LINK_PORT, SandboxPort
from blixard.protocol.route import Scope
from blixard.protocol.transport.problems import problem_from_error
from blixard.server.api.http.asgi import HTTPScope, Receive
from blixard.server.api.http.bodies import is_encrypted
from blixard.server.api.http.headers import find_header
from blixard.server.api.http.response import Response
from blixard.server.api.operation import ApiContext
from blixard.server.api.ports.port_links import LINK_HINT, PARAMETER
lazy from blixard.server.api.ports.port_forwarding import forward

_PROOF = re.compile(rb"(?:^|&)" + PARAMETER.encode() + rb"=([^&]*)")
"""Matches the proof in a query string."""


async def handle_port_request(context: ApiContext, scope: HTTPScope, receive: Receive, target: SandboxPort) -> Response:
    """Proxy a request to a sandbox port, or return an error page."""
    begin = time.perf_counter()
    try:
        response = await _proxy(context, scope, receive, target)
    except BlixardError as error:
        response = _error_page(error)
    context.metrics.count_request("sandbox_port", response.status, time.perf_counter() - begin)
    return response


async def _proxy(context: ApiContext, scope: HTTPScope, receive: Receive, target: SandboxPort) -> Response:
    """Validate the proof in the query string or cookie, remove it, and forward the request."""
    query = _PROOF.search(scope["query_string"])
    rest, cookie = _strip_cookie(find_header(scope, b"cookie"), PARAMETER.encode())
    proof = unquote(query[1].decode("latin-1")) if query else cookie.decode("latin-1")
    if context.ports is None or not proof:
        raise Unauthenticated("this address requires a link", hint=LINK_HINT)
    record = await context.ports.open(proof, target)
    if record.token:
        try:
            access = await context.authenticator.admit_derived(scope, record.token, LINK_PORT, record.namespace)
        except CallerError:
            raise Unauthenticated("the token that created this link is no longer valid", hint=LINK_HINT) from None
        is_owner = Scope.OWNER in access.scopes
        await HostAccess(context.plane, record.namespace, is_owner=is_owner).check_sandbox(target.sandbox)

    headers = [(name, value) for name, value in scope["headers"] if name != b"cookie"]
    forwarded: HTTPScope = {
        **scope,
        "headers": [*headers, (b"cookie", rest)] if rest else headers,
        "query_string": _PROOF.sub(b"", scope["query_string"]).lstrip(b"&"),
    }
    response = await forward(
        forwarded, receive, context.plane.sandboxes.connect_port(record.namespace, target.sandbox, target.port)
    )
    if query:
        secure = "; Secure" if is_encrypted(scope) else ""
        response.headers.append(
            (b"set-cookie", f"{PARAMETER}={proof}; Path=/; HttpOnly; SameSite=Lax{secure}".encode())
        )
    return response


def _error_page(error: BlixardError) -> Response:
    """Return a plain-text error page, since the client may be a browser."""
    text = f"{error.message}\n{error.hint}\n" if error.hint else f"{error.message}\n"
    return Response(problem_from_error(error).status, text.encode(), content_type="text/plain; charset=utf-8")


def _strip_cookie(header: bytes, cookie_name: bytes) -> tuple[bytes, bytes]:
    """Remove one cookie from a ``Cookie`` header. Return the remaining header and that cookie's value."""
    kept, found = [], b""
    for part in header.split(b";"):
        name, _, value = part.strip().partition(b"=")
        if name == cookie_name:
            found = value
        elif name:
            kept.append(part.strip())
    return b"; ".join(kept), found
