"""The dashboard's entry point: authenticate the user, route the request and render the page."""

from __future__ import annotations

import contextlib
import gzip
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote, urlsplit

from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.rules.namespaces import check_namespace
from blixard.errors import BlixardError, Forbidden, InvalidRequest, LoginFailed, NotFound, Unauthenticated
from blixard.protocol.route import Scope
from blixard.protocol.routes import JSON
from blixard.protocol.transport.problems import Problem, problem_from_error
from blixard.server.api.auth import sign_in_links
from blixard.server.api.auth.access import Access, check_origin
from blixard.server.api.http.bodies import raw_path
from blixard.server.api.http.headers import decode_headers, get_header
from blixard.server.api.http.response import Response
from blixard.server.api.operation import ApiContext, Endpoint, error_response, explain_error, get_exchange
from blixard.server.api.waits import ClientDisconnected
from blixard.server.dashboard import sign_in
from blixard.server.dashboard.assets import load_assets
from blixard.server.dashboard.forms import markup, wording
from blixard.server.dashboard.forms.once import run_once
from blixard.server.dashboard.live import LiveResponse
from blixard.server.dashboard.live_views import JOB_SECONDS, SECONDS, LiveViews, ViewSource
from blixard.server.dashboard.login_page import LoginPage, login_cookie, login_cookie_name, requested_page
from blixard.server.dashboard.logins import Logins, get_cookie, get_path_key
from blixard.server.dashboard.page_request import HTML, SECURITY_HEADERS, PageRequest, get_first
from blixard.server.dashboard.routing import PAGES, Page
from blixard.server.dashboard.templates import load_templates
lazy from blixard.server.api.http.asgi import HTTPScope, Receive

PATH = "/ui/"
STATIC = "static/"
LIVE = "live"
MIN_GZIP_BYTES = 1_000
GZIP_TYPES = (HTML.encode(), JSON.encode())
_NO_ACCESS = Access("", frozenset())


class Dashboard:
    """The handler for all requests under ``PATH``."""

    def __init__(self, context: ApiContext, endpoints: Sequence[Endpoint[Any, Any]]) -> None:
        """``endpoints`` are the API endpoints that pages call. They use ``Any`` because their types differ."""
        self._context = context
        self._endpoints = {endpoint.route.name: endpoint for endpoint in endpoints}
        self._assets = load_assets()
        self._templates = load_templates(self._assets.hash)
        self._new_request = partial(PageRequest, context, self._endpoints, self._templates)
        self._logins = Logins(context.plane, context.sign_in_links)
        self._login_page = LoginPage(self._logins)
        self._sign_in = sign_in.SignIn(self._logins)
        self._live_views = LiveViews(context.plane.changes, context.plane.events)

    async def handle(self, scope: HTTPScope, receive: Receive) -> Response:
        """Handle a request. Errors are returned as responses."""
        namespace, path = split_namespace(raw_path(scope).removeprefix(PATH + get_path_key(scope)))
        if path.startswith(STATIC):
            return self._serve_static(scope, path.removeprefix(STATIC))
        try:
            request = self._new_request(_NO_ACCESS, scope, receive, path=path, parameters={})
        except InvalidRequest as error:  # A page cannot be rendered without its query.
            return error_response(error, get_exchange(scope).request_id)
        try:
            method = "GET" if scope["method"] == "HEAD" else scope["method"]
            if method != "GET":
                check_csrf(scope)
            request.is_in_namespace = bool(namespace)
            if (method, path) == ("POST", "login"):
                return await self._login_page.begin(request)
            if (scope["method"], scope["path"]) == ("GET", PATH + sign_in_links.PAGE):  # HEAD must not use it up.
                return await self._login_page.follow_link(request)
            if (method, scope["path"]) == ("GET", PATH + sign_in.BEGIN):
                return await self._sign_in.begin(request)
            if (method, scope["path"]) == ("GET", PATH + sign_in.CALLBACK):
                return await self._sign_in.finish(request)
            access, cookie = await self._identify(scope)
            home = access.namespace
            if namespace:
                access = await self._context.authenticator.resolve_namespace(access, check_namespace(namespace))
            self._context.authenticator.watch(scope, access)
            request = self._new_request(
                access, scope, receive, path=path, parameters={}, is_logged_in=cookie is not None
            )
            if not access.namespace:  # the user has no default namespace
                return request.redirect(f"@{next(iter(access.places))}/{requested_page(request)}")
            request.namespaces = await self._list_namespaces(access)
            request.home, request.is_in_namespace = home, bool(namespace)
            if path == LIVE:
                return await self._watch(request)
            page, request.parameters = find_page(method, path)
            request.has_updates = page.is_live
            response = await (
                page.show(request) if method == "GET" or path == "logout" else run_once(request, page.show)
            )
        except ClientDisconnected:
            return Response(499)
        except LoginFailed as error:
            return self._login_page.reject(request, error)
        except Unauthenticated as error:
            return self._login_page.prompt(request, error)
        except Exception as error:  # noqa: BLE001 -- becomes an error response
            return await self._render_error(request, error)
        if cookie and path != "logout":
            response.headers.append(login_cookie(scope, cookie))
        return compress(response) if method == "GET" and accepts_gzip(scope) else response

    async def _list_namespaces(self, access: Access) -> list[str]:
        """Return the namespaces that a user can switch between, or an empty list if there is only one."""
        names = sorted(access.places)
        if Scope.OWNER in access.scopes:
            names = [DEFAULT_NAMESPACE, *await self._context.plane.namespaces.list_names()]
        return names if len(names) > 1 else []

    async def _watch(self, request: PageRequest) -> Response:
        """Serve a page's content as an event stream, or as a single snapshot if ``once`` is in the query."""
        path, _, query = get_first(request.query, "view").partition("?")
        page, parameters = find_page("GET", path)
        if not page.is_live:
            raise NotFound("that page has no live updates")
        scope = request.scope.copy()
        scope["query_string"] = query.encode()
        watched = self._new_request(
            request.access, scope, request.receive, path=path, parameters=parameters, is_live=True
        )
        watched.home, watched.is_in_namespace = request.home, request.is_in_namespace
        watched.namespaces = request.namespaces

        async def render() -> bytes:
            try:
                return (await page.show(watched)).body
            except NotFound as error:  # What the page shows was removed, and may be created again.
                problem = wording.reword(problem_from_error(error, request_id=""))
                return watched.render("problem.html", problem=problem, back="").body

        if "once" in request.query:
            return Response(200, await render(), content_type=HTML, headers=list(SECURITY_HEADERS))
        access = request.access
        key = (request.url, request.top, access.namespace, request.is_in_namespace, access.scopes, path, query)
        seconds = JOB_SECONDS if "job_id" in parameters else SECONDS
        source = ViewSource(render, request.access.namespace, parameters.get("job_id"), seconds, page.poll_seconds)
        return LiveResponse(self._live_views, key, source, request.scope)

    async def _identify(self, scope: HTTPScope) -> tuple[Access, str | None]:
        """Return the user's permissions and the renewed login cookie: empty if unchanged, None if there is none."""
        check_origin(get_header(scope, "origin"))
        if (value := get_cookie(scope, login_cookie_name(scope))) is not None:
            access, renewed = await self._logins.resume(scope, value)
            return access, renewed or ""
        return await self._context.authenticator.identify(scope, get_exchange(scope).peer), None

    def _serve_static(self, scope: HTTPScope, name: str) -> Response:
        try:
            return self._assets.response(name, gzipped=accepts_gzip(scope))
        except NotFound as error:
            return error_response(error, get_exchange(scope).request_id)

    async def _render_error(self, request: PageRequest, error: Exception) -> Response:
        request_id = get_exchange(request.scope).request_id
        logged = error_response(error, request_id)  # logs internal errors
        problem = wording.reword(problem_from_error(explain_error(error), request_id=request_id))
        if request.sent and request.access.scopes:
            with contextlib.suppress(BlixardError):  # The form's page may be gone too.
                return await self._render_form_again(request, problem, logged.status)
        return request.render("problem.html", status=logged.status, problem=problem, back=request.referrer)

    async def _render_form_again(self, request: PageRequest, problem: Problem, status: int) -> Response:
        """Render the page of a form that has failed, with the error and the input. Raises ``NotFound``."""
        if not request.referrer and markup.KEY not in request.sent:
            raise NotFound("the form's page is not known")
        path, _, query = request.referrer.partition("?")
        page, parameters = find_page("GET", path)
        scope = request.scope.copy()
        scope["method"], scope["query_string"] = "GET", query.encode()
        again = self._new_request(
            request.access, scope, request.receive, path=path, parameters=parameters, is_logged_in=request.is_logged_in
        )
        again.up, again.namespaces = request.up, request.namespaces
        again.home, again.is_in_namespace = request.home, request.is_in_namespace
        again.refusal = markup.Refusal(
            action=request.up + request.path,
            fields=request.sent if request.fields is None else request.fields,
            message=wording.describe(problem, request.up),
            field=problem.field or "",
            status=status,
        )
        response = await page.show(again)
        if response.status != status:  # It is a redirect or a download.
            raise NotFound("the form's page is not known")
        return response


def split_namespace(path: str) -> tuple[str, str]:
    """Split a path such as ``@data/jobs`` into namespace and page. The namespace is empty if not specified."""
    if not path.startswith("@"):
        return "", path
    name, _, rest = path[1:].partition("/")
    return name, rest


def accepts_gzip(scope: HTTPScope) -> bool:
    return "gzip" in get_header(scope, "accept-encoding")


def compress(response: Response) -> Response:
    """Gzip a response if that is worthwhile.

    Do not use this for responses to forms: they may show secrets, which the compressed length would leak.
    """
    is_text = dict(response.headers).get(b"content-type", b"").startswith(GZIP_TYPES)
    if response.status != HTTPStatus.OK or not is_text or len(response.body) < MIN_GZIP_BYTES:
        return response
    headers = [(name, value) for name, value in response.headers if name != b"content-length"]
    headers += [(b"content-encoding", b"gzip"), (b"vary", b"accept-encoding")]
    return Response(response.status, gzip.compress(response.body, compresslevel=1, mtime=0), headers=headers)


def find_page(method: str, path: str) -> tuple[Page, dict[str, str]]:
    """Return the page for a percent-encoded path, and its path parameters. Raises ``NotFound``."""
    for page in PAGES:
        if page.method == method and (match := page.pattern.fullmatch(path)):
            return page, {name: unquote(value) for name, value in match.groupdict().items()}
    raise NotFound("page not found", hint="use the menu to find the page")


def check_csrf(scope: HTTPScope) -> None:
    """Raise ``Forbidden`` for a cross-site form submission (CSRF), using headers that scripts cannot forge."""
    headers = decode_headers(scope)
    if (site := headers.get("sec-fetch-site")) is not None:
        is_same_origin = site == "same-origin"
    else:
        origin = headers.get("origin", "")
        names = {headers.get("host"), headers.get("x-forwarded-host")}
        is_same_origin = bool(origin) and urlsplit(origin).netloc in names
    if not is_same_origin:
        raise Forbidden("the form was not submitted from this dashboard", hint="reload the page and try again")
