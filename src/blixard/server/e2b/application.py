"""The application on the E2B port: authenticates and routes requests, and translates errors to E2B's format."""

from __future__ import annotations

import asyncio
import functools
import re
import time
from collections.abc import Awaitable, Callable, Mapping

from blixard.config.settings import Settings
from blixard.domain.requirements import Isolation
from blixard.errors import (
    BlixardError,
    Forbidden,
    InternalError,
    NotFound,
    NotSupportedHere,
    SandboxEnded,
    SandboxNotFound,
    Unauthenticated,
)
from blixard.protocol.boxes import SandboxState
from blixard.protocol.ports import parse_host, parse_port
from blixard.server.api.auth.access import Access, access_from_permissions
from blixard.server.api.http.asgi import HTTPScope, Receive
from blixard.server.api.http.client_address import client_address
from blixard.server.api.http.headers import get_header
from blixard.server.api.http.response import Response, json_response
from blixard.server.api.operation import CLIENT_CLOSED_REQUEST, ApiContext, explain_error, get_exchange
from blixard.server.api.waits import ClientDisconnected
from blixard.server.e2b import files, lifecycle, programs, template_tags, templates
from blixard.server.e2b.code import CellPort
from blixard.server.e2b.errors import end_of_stream, error_response
from blixard.server.e2b.frames import STREAM_TYPE, encode_frame
from blixard.server.e2b.hosts import SandboxHostFilter
from blixard.server.e2b.options import check_user
from blixard.server.e2b.request import E2bRequest, parse_query
from blixard.server.e2b.rights import ApiKeyLink
from blixard.server.e2b.template_context import TemplateContext
from blixard.server.e2b.tokens import AccessTokens, TokenKind
from blixard.telemetry import Logger
lazy from blixard.server.api.ports.port_forwarding import forward

PROGRAMS_PORT, CODE_PORT = "49983", "49999"
TRAFFIC_HEADER = "e2b-traffic-access-token"
LISTEN_SECONDS, RETRY_SECONDS = 15.0, 0.1
"""How long a request that may have resumed a sandbox waits for its server to listen."""
_CODE_PATHS = ("/execute", "/contexts")
_TOKENS = {PROGRAMS_PORT: (TokenKind.PROGRAMS, "x-access-token"), CODE_PORT: (TokenKind.CODE, TRAFFIC_HEADER)}
Handler = Callable[..., Awaitable[Response]]
"""Called with the request, followed by the groups of the route's pattern."""
_log = Logger("blixard.e2b")


class E2bApplication:
    """Serves the E2B API. ``domain`` is the parent domain of the host names of sandboxes' ports."""

    def __init__(self, context: ApiContext, settings: Settings, domain: str) -> None:
        hosts = settings.server.e2b_hosts
        self._isolation = Isolation(settings.server.e2b_isolation)
        self._context = context
        self._tokens = AccessTokens(context.plane)
        self._host_filter = SandboxHostFilter(context.plane.sandboxes, hosts, lifecycle.TAG)
        self._builds = templates.TemplateBuilds(hosts, self._isolation)
        self._control = _compile_routes(
            _control_routes(lifecycle.Lifecycle(self._tokens, settings, domain), self._builds)
        )
        self._sandbox_routes = {
            PROGRAMS_PORT: _compile_routes(_program_routes()),
            CODE_PORT: _compile_routes(_code_routes(CellPort())),
        }

    async def serve(self, scope: HTTPScope, receive: Receive) -> Response:
        """Return the response to a request. Exceptions become error responses."""
        begin = time.perf_counter()
        sandbox, port = _request_target(scope)
        is_inside = bool(sandbox) or scope["path"] == "/files"
        try:
            if is_inside:
                response = await self._serve_sandbox(scope, receive, sandbox, port)
            elif scope["path"].startswith(templates.UPLOAD_PATH):
                response = await self._builds.upload(scope, receive, functools.partial(self._admit_upload, scope))
            else:
                access = await self._tokens.authenticate(scope)
                self._context.authenticator.watch(scope, access)
                request = E2bRequest(scope, receive, self._make_link(scope, access), digest=access.digest)
                response = await _dispatch(self._control, request)
        except ClientDisconnected:
            response = Response(CLIENT_CLOSED_REQUEST)
        except Exception as error:  # noqa: BLE001 -- becomes an error response
            response = _handle_error(error, scope, in_sandbox=is_inside)
        self._context.metrics.count_request("e2b", response.status, time.perf_counter() - begin)
        return response

    async def _admit_upload(self, scope: HTTPScope, digest: str) -> None:
        rights = await self._context.plane.tokens.identify(digest)
        self._context.authenticator.watch(scope, access_from_permissions(rights))

    async def _open_token(self, scope: HTTPScope, token: str, kind: TokenKind, sandbox: str) -> Access:
        access = await self._tokens.open(token, kind, sandbox)
        self._context.authenticator.watch(scope, access)
        return access

    def _make_link(self, scope: HTTPScope, access: Access) -> ApiKeyLink:
        return ApiKeyLink(
            self._context, access, client_address(scope, self._context.trusted_proxies), self._host_filter
        )

    async def _serve_sandbox(self, scope: HTTPScope, receive: Receive, sandbox: str, port: str) -> Response:
        if port not in self._sandbox_routes:
            return await self._forward(scope, receive, sandbox, port)
        kind, header = _TOKENS[port]
        token = get_header(scope, header)
        if not token and scope["path"] == "/files":
            token, sandbox = self._open_link(scope)
        access = await self._open_token(scope, token, kind, sandbox)
        directory = await self._host_filter.apply(access.namespace, sandbox)
        request = E2bRequest(scope, receive, self._make_link(scope, access), sandbox, directory=directory)
        check_user(request, is_root=self._isolation is Isolation.MAXIMUM)
        return await _dispatch(self._sandbox_routes[port], request)

    async def _forward(self, scope: HTTPScope, receive: Receive, sandbox: str, port: str) -> Response:
        """Proxy a request to a sandbox port. As on E2B, no token is needed unless public traffic is disabled."""
        token = get_header(scope, TRAFFIC_HEADER)
        namespace = (await self._open_token(scope, token, TokenKind.CODE, sandbox)).namespace if token else None
        sandboxes, number = self._context.plane.sandboxes, parse_port(port)
        _, view = await sandboxes.find_by_id(sandbox) or (None, None)
        if view is None or lifecycle.TAG not in view.tags or view.state is SandboxState.ENDED:
            raise SandboxNotFound(sandbox)
        if not token and lifecycle.PUBLIC_TAG not in view.tags:
            raise Forbidden("the ports of this sandbox are private", hint=f"send the header {TRAFFIC_HEADER}")
        host = lifecycle.get_host_mask(view).replace("${PORT}", str(number)).encode()
        headers = [
            (b"Host", host) if host and name == b"host" else (name, value)
            for name, value in scope["headers"]
            if name != TRAFFIC_HEADER.encode()
        ]
        may_be_starting = view.auto_resume and (
            view.isolation is Isolation.MAXIMUM or TemplateContext.of(view.image).start
        )
        retries = round(LISTEN_SECONDS / RETRY_SECONDS) if may_be_starting else 0
        while True:
            connection = sandboxes.connect_port(namespace, sandbox, number, tag=lifecycle.TAG)
            try:
                return await forward({**scope, "headers": headers}, receive, connection)
            except SandboxNotFound:
                raise
            except NotFound as error:
                if (retries := retries - 1) < 0:
                    message = f"The sandbox is running but port is not open: {error}"
                    return json_response({"code": 502, "message": message}, 502)
            await asyncio.sleep(RETRY_SECONDS)

    def _open_link(self, scope: HTTPScope) -> tuple[str, str]:
        """Return the access token and sandbox id for a signed URL."""
        query = parse_query(scope)
        operation = "write" if scope["method"] == "POST" else "read"
        signed = f"{query.get('path', '')}:{operation}:{query.get('username', '')}"
        return self._tokens.find_by_signature(signed, query.get("signature", ""), query.get("signature_expiration", ""))


def _request_target(scope: HTTPScope) -> tuple[str, str]:
    """Return the sandbox and port that a request targets. The sandbox is empty for control API requests."""
    if (found := parse_host(get_header(scope, "host"))) is not None:
        return found.sandbox, str(found.port)
    default_port = CODE_PORT if scope["path"].startswith(_CODE_PATHS) else PROGRAMS_PORT
    named = get_header(scope, "e2b-sandbox-id")
    return lifecycle.full_id(named) if named else "", get_header(scope, "e2b-sandbox-port") or default_port


def _handle_error(error: Exception, scope: HTTPScope, *, in_sandbox: bool) -> Response:
    found = explain_error(error)
    if not isinstance(found, BlixardError) or isinstance(found, InternalError):
        _log.error("request failed with an internal error", request_id=get_exchange(scope).request_id, exc_info=error)
        found = InternalError("internal error; see the server log for details")
    is_stream = get_header(scope, "content-type") == STREAM_TYPE
    if is_stream and not isinstance(found, SandboxNotFound | SandboxEnded | Unauthenticated):
        return Response(200, encode_frame(end_of_stream(found), is_last=True), content_type=STREAM_TYPE)
    is_call = scope["path"].startswith(("/process.", "/filesystem."))
    return error_response(found, in_sandbox=in_sandbox, is_call=is_call)


# -- routes ----------

Routes = Mapping[tuple[str, str], Handler]
"""Maps an HTTP method and a path pattern to a handler."""
Compiled = tuple[tuple[str, re.Pattern[str], Handler], ...]


def _compile_routes(routes: Routes) -> Compiled:
    return tuple((method, re.compile(path), handler) for (method, path), handler in routes.items())


async def _dispatch(routes: Compiled, request: E2bRequest) -> Response:
    """Dispatch a request. An unknown route raises ``NotSupportedHere``, because clients read 404 as "no sandbox"."""
    method, path = request.scope["method"], request.scope["path"]
    for known, pattern, handler in routes:
        if method == known and (found := pattern.fullmatch(path)):
            return await handler(request, *found.groups())
    raise NotSupportedHere(
        f"{method} {path} is not supported", hint="see the Blixard documentation for the supported E2B calls"
    )


def _control_routes(own: lifecycle.Lifecycle, builds: templates.TemplateBuilds) -> Routes:
    build = r"/templates/[^/]+/builds/([\w-]+)"
    one = r"(?:/v2)?/sandboxes/([\w-]+)"
    return {
        ("POST", r"(?:/v2)?/sandboxes"): own.create,
        ("GET", r"(?:/v2)?/sandboxes"): lifecycle.list_all,
        ("POST", f"{one}/(?:connect|resume)"): own.connect,
        ("GET", one): lifecycle.show,
        ("DELETE", one): lifecycle.end,
        ("POST", f"{one}/timeout"): lifecycle.extend,
        ("POST", f"{one}/pause"): lifecycle.pause,
        ("POST", f"{one}/fork"): own.fork,
        ("POST", f"{one}/snapshots"): lifecycle.snapshot,
        ("GET", f"{one}/metrics"): own.metrics,
        ("POST", "/templates/tags"): template_tags.assign,
        ("DELETE", "/templates/tags"): template_tags.remove,
        ("GET", "/snapshots"): templates.list_snapshots,
        ("POST", "/v3/templates"): builds.create,
        ("GET", r"/templates/([^/]+)/files/(\w{1,128})"): builds.link_upload,
        ("POST", f"/v2{build}"): builds.start,
        ("GET", f"{build}/status"): builds.status,
        ("GET", r"/templates/aliases/([^/]+)"): templates.show,
        ("GET", r"/templates/([^/]+)/tags"): template_tags.list_all,
        ("DELETE", r"/templates/([^/]+)"): templates.remove,
    }


def _program_routes() -> Routes:
    return {
        **{("POST", f"/process[.]Process/{name}"): call for name, call in programs.CALLS.items()},
        **{("POST", f"/filesystem[.]Filesystem/{name}"): call for name, call in files.calls().items()},
        ("GET", "/files"): files.download,
        ("POST", "/files"): files.upload,
        ("GET", "/health"): _health,
    }


def _code_routes(runner: CellPort) -> Routes:
    return {
        ("POST", "/execute"): runner.execute,
        ("POST", "/contexts"): runner.create,
        ("GET", "/contexts"): runner.list_all,
        ("DELETE", r"/contexts/([\w.-]+)"): runner.end,
        ("POST", r"/contexts/([\w.-]+)/restart"): runner.restart,
        ("GET", "/health"): _health,
    }


async def _health(request: E2bRequest) -> Response:
    """Report whether the sandbox is running, without resuming it."""
    view = await lifecycle.find(request, request.sandbox)
    if view.state is SandboxState.PAUSED:
        raise SandboxNotFound(view.id)
    return Response(204)
