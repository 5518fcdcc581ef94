"""The request object that dashboard pages receive, and helpers for building their responses.

Pages call API operations through ``PageRequest.call``, so they have exactly the permissions of the user's token.
"""

from __future__ import annotations

import base64
import binascii
import datetime as dt
import re
import shlex
from collections.abc import Mapping
from typing import Any, TypeVar, cast
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import msgspec

from blixard.core.services.jobs.backlog import Backlog
from blixard.core.services.jobs.job_queries import Budget
from blixard.domain.rules.limits import MAX_INLINE_ARGUMENTS_BYTES
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.jobs import JobFilter, JobView
from blixard.protocol.route import Route, Scope
from blixard.server.api.auth.access import Access, check_scopes, has_required_scopes
from blixard.server.api.http.bodies import check_media_type, is_encrypted, raw_path, read_body
from blixard.server.api.http.headers import get_header
from blixard.server.api.http.response import Header, Response
from blixard.server.api.operation import ApiContext, Endpoint, HttpCall
from blixard.server.dashboard.forms import markup
from blixard.server.dashboard.logins import get_cookie, get_path_key
from blixard.server.dashboard.templates import MENU
lazy from blixard.server.api.http.asgi import HTTPScope, Receive
lazy from blixard.server.dashboard.templates import Templates

# Routes are annotated with Any because only their scopes matter here.
Q = TypeVar("Q")
R = TypeVar("R")
MAX_FORM_BYTES = 1 << 20
MAX_FIELDS = 2_000
FORM = "application/x-www-form-urlencoded"
FLASH_COOKIE = "blixard_said"
"""Name of the flash cookie, which carries the result of an action to the next page."""
_FAILED = "\0"
"""Starts the flash message of a failure."""
_PAGE_PATH = re.compile(r"([\w@][\w.-]*(/[^\\ ]*)?)?")
"""The first segment is a plain word, so that a browser finds no scheme or host. Later ones hold IDs and names."""
HTML = "text/html; charset=utf-8"
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; frame-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
SECURITY_HEADERS: tuple[Header, ...] = (
    (b"content-security-policy", CONTENT_SECURITY_POLICY.encode()),
    (b"cache-control", b"no-store"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-opener-policy", b"same-origin"),
)


class PageRequest:
    """A browser request. ``path`` is its path below ``/ui/``, and ``parameters`` are the path parameters."""

    def __init__(
        self,
        context: ApiContext,
        endpoints: Mapping[str, Endpoint[object, object]],
        templates: Templates,
        access: Access,
        scope: HTTPScope,
        receive: Receive,
        *,
        path: str,
        parameters: Mapping[str, str],
        is_live: bool = False,
        is_logged_in: bool = False,
    ) -> None:
        """If ``is_live`` is true, only the page's content is rendered, without its menu."""
        self.context = context
        self.access = access
        self.scope = scope
        self.receive = receive
        self.path = path
        self.parameters: Mapping[str, str] = parameters
        self.is_live = is_live
        self.is_logged_in = is_logged_in
        self.query = _parse_fields(scope["query_string"])
        self.up = "../" * path.count("/") or "./"
        """Relative path from this page to ``/ui/``. Links are relative because a proxy may add a path prefix."""
        self.path_key = get_path_key(scope)
        """If the URL has one, ``up`` and ``root`` lead to ``/ui/~KEY/``, so that links keep it."""
        self.namespaces: list[str] = []
        """The namespaces that the user can switch between; empty if there is only one."""
        self.home = access.namespace
        """The namespace used for URLs that do not specify one."""
        self.is_in_namespace = False
        """Whether the URL specifies a namespace, as in ``/ui/@data/jobs``."""
        self.sent: dict[str, list[str]] = self.query
        """Everything that a form has sent. For a POST request, ``form`` reads it."""
        self.fields: dict[str, list[str]] | None = None
        """What ``form`` has returned."""
        self.refusal: markup.Refusal | None = None
        """A form of this page that has failed, and is shown again."""
        self.response_to_repeat: Response | None = None
        """What a repetition of this request gets instead of its response."""
        self.has_updates = False
        """Whether the route receives live updates."""
        self._endpoints = endpoints
        self._templates = templates

    async def call(self, route: Route[Q, R], body: Q | None = None, *, query: object = None, **parameters: str) -> R:
        """Call an API operation with the user's permissions, propagating its errors."""
        return cast("R", await self._call(route, body, query, parameters))

    async def sample_jobs(self, where: JobFilter, limit: int) -> list[JobView]:
        """Return the first jobs that match a filter, as far as a bounded scan finds them."""
        self.require(routes.JOBS)
        return (await self.context.plane.queries.jobs(self.access.namespace, where, limit=limit, budget=Budget())).jobs

    async def read_backlog(self) -> Backlog:
        self.require(routes.STATS)
        return await self.context.plane.backlog.read(self.access.namespace)

    async def fetch(self, route: Route[Q, bytes], **parameters: str) -> Response:
        """Call an API operation that returns bytes, and return its HTTP response."""
        response = await self._call(route, None, None, parameters)
        assert isinstance(response, Response)
        return response

    async def _call(self, route: Route[Q, R], body: Q | None, query: object, parameters: Mapping[str, str]) -> object:
        query = route.query() if query is None else query
        call: HttpCall[object] = HttpCall(
            self.context.plane,
            self.access.namespace,
            parameters,
            body,
            query,
            self.context,
            self.access,
            self.scope,
            self.receive,
        )
        return await self._endpoints[route.name].call(call)

    @property
    def root(self) -> str:
        """Relative path from this page to ``/ui/``, outside of any namespace."""
        return f"{self.up}../" if self.is_in_namespace else self.up

    @property
    def top(self) -> str:
        """Relative path from this page to ``/ui/``, outside of any namespace and path key."""
        return f"{self.root}../" if self.path_key else self.root

    def in_namespace(self, name: str) -> str:
        """Return the link to the same section of the menu in another namespace, or else to its overview."""
        section = self.path.partition("/")[0]
        section = section if any(section in dict(group) for group in MENU) else ""
        return f"{self.root}{section}" if name == self.home else f"{self.root}@{name}/{section}"

    def home_of(self, name: str) -> str:
        """Return the link to a namespace's overview page."""
        return self.root if name == self.home else f"{self.root}@{name}/"

    @property
    def now(self) -> dt.datetime:
        return dt.datetime.fromtimestamp(self.context.plane.clock.now() / 1e6, tz=dt.UTC)

    @property
    def cli_prefix(self) -> str:
        """The ``blixard`` command prefix for examples on pages, with the options needed to reach this store."""
        directory = next((each for each in self.context.sources if each.key == "storage.data_dir"), None)
        words = ["blixard"]
        if directory is not None and directory.is_changed and Scope.OWNER in self.access.scopes:
            words += ["--data-dir", msgspec.json.decode(directory.value, type=str)]
        if self.is_in_namespace:
            words += ["--namespace", self.access.namespace]
        return shlex.join(words)

    @property
    def url(self) -> str:
        """The server's base URL, as seen by the browser."""
        host = get_header(self.scope, "host") or "localhost"
        return f"{'https' if is_encrypted(self.scope) else 'http'}://{host}"

    def can(self, route: Route[Any, Any]) -> bool:
        """Return whether the user may call a route. Pages use this to hide buttons."""
        return has_required_scopes(route, self.access)

    def require(self, route: Route[Any, Any]) -> None:
        """Raise ``Forbidden`` unless the user may call a route. For pages that call a service directly."""
        check_scopes(route, self.access)

    async def form(self) -> dict[str, list[str]]:
        """Return the fields of a submitted form. Of an edit form's visible fields, it has only the edited ones."""
        if self.fields is None:
            body = await read_body(self.scope, self.receive, MAX_FORM_BYTES)
            if body:
                check_media_type(self.scope, (FORM,))
            self.sent = _parse_fields(body.replace(b"%0D%0A", b"%0A"))  # Browsers send each line break as CRLF.
            self.fields = markup.drop_unedited(self.sent)
        return self.fields

    def render(
        self,
        template: str,
        *,
        status: int = 200,
        headers: tuple[Header, ...] = (),
        is_fragment: bool = False,
        **values: object,
    ) -> Response:
        """Render a template as a response. All ``values`` are escaped.

        A fragment leaves the flash message for the next page, because a script may fetch it just before that loads.
        """
        flash = "" if self.is_live or is_fragment else _read_flash(self.scope)
        if flash:
            headers = (*headers, _flash_header(""))
        values |= {"request": self, "up": self.up, "flash": flash.removeprefix(_FAILED)}
        if self.refusal is None:
            text = self._render_text(template, values | {"has_failed": flash.startswith(_FAILED)})
        else:
            status, text = self.refusal.status, self._render_refusal(template, values, self.refusal)
        return Response(status, text.encode(errors="replace"), content_type=HTML, headers=[*SECURITY_HEADERS, *headers])

    def _render_text(self, template: str, values: Mapping[str, object]) -> str:
        text = self._templates.render(template, values)
        return markup.add_fields(text, self._place, None if self.is_live else int(self.now.timestamp()))

    def _render_refusal(self, template: str, values: dict[str, object], refusal: markup.Refusal) -> str:
        # The page has the action's URL, against which the links of a live update would be wrong.
        values = values | {"live_view": None, "flash": "", "has_failed": True}
        filled = markup.show_refusal(self._render_text(template, values), self._place, refusal)
        return filled or self._render_text(template, values | {"flash": refusal.message})

    @property
    def _place(self) -> str:
        """The page's path and query, or an empty string if it is the response to an action."""
        query = self.scope["query_string"].decode("latin-1")
        return "" if self.scope["method"] == "POST" else f"{self.path}{'?' if query else ''}{query}"

    @property
    def live_view(self) -> str | None:
        """The address from which the open page is updated, or None. A page can pass another one to its template."""
        return self._place if self.has_updates else None

    def show_secret(self, *, title: str, secret: str, what: str, command: str, back: str) -> Response:
        """Render a new secret. A repetition of the request leads to the page ``back``, without the secret."""
        self.response_to_repeat = self.redirect(
            back, f"{title}: this was already done, and the secret is shown only once. If you have lost it, replace it."
        )
        return self.render("secret.html", title=title, secret=secret, what=what, command=command, back=back)

    def redirect(self, path: str, flash: str = "", *, has_failed: bool = False) -> Response:
        """Redirect to another dashboard page, with ``flash`` as a flash message."""
        headers = [(b"location", (self.up + path).encode()), *SECURITY_HEADERS]
        if flash:
            headers.append(_flash_header(_FAILED + flash if has_failed else flash))
        return Response(303, headers=headers)

    def redirect_back(self, path: str, flash: str) -> Response:
        """Redirect to the referring page, keeping its filter and position, or to ``path`` if there is none."""
        return self.redirect(self.referrer or path, flash)

    @property
    def referrer(self) -> str:
        """The dashboard page that has the form or the link, or an empty string."""
        page = get_first(self.sent, markup.PAGE)
        if page and is_safe_redirect(page):
            return page
        referrer = urlsplit(get_header(self.scope, "referer"))
        _, is_dashboard, page = referrer.path.rpartition(raw_path(self.scope).removesuffix(self.path))
        page += f"?{referrer.query}" if referrer.query else ""
        return page if is_dashboard and page != self._place else ""


def is_safe_redirect(wanted: str) -> bool:
    """Return whether a redirect target is a page under ``/ui/``. This prevents open redirects."""
    path = re.split("[?#]", wanted)[0]
    return (
        wanted.isascii()
        and wanted.isprintable()
        and _PAGE_PATH.fullmatch(path) is not None
        and ".." not in map(unquote, path.split("/"))
    )


def get_first(fields: Mapping[str, list[str]], name: str, default: str = "") -> str:
    """Return the first value of a field."""
    return fields[name][0] if name in fields else default


def parse_int_field(fields: Mapping[str, list[str]], name: str) -> int | None:
    """Parse an optional non-negative integer field. Raises ``InvalidRequest``."""
    text = get_first(fields, name)
    if text and not (text.isascii() and text.isdecimal() and len(text) <= 15):
        raise InvalidRequest(f"{name} must be a number, got {text[:40]!r}", field=name)
    return int(text) if text else None


def parse_time_field(fields: Mapping[str, list[str]], name: str) -> dt.datetime | None:
    """Parse an optional ISO 8601 time field. Raises ``InvalidRequest``."""
    text = get_first(fields, name)
    try:
        return dt.datetime.fromisoformat(text).astimezone(dt.UTC) if text else None
    except ValueError, OverflowError:
        raise InvalidRequest(f"invalid time {text[:40]!r}", field=name) from None


def read_json(text: str, field: str) -> msgspec.Raw:
    """Validate and compact JSON from a form field. Raises ``InvalidRequest``."""
    raw = text.encode()
    if len(raw) > MAX_INLINE_ARGUMENTS_BYTES:
        message = f"the value is {len(raw):,} bytes; the limit here is {MAX_INLINE_ARGUMENTS_BYTES:,}"
        raise InvalidRequest(message, field=field)
    try:
        return msgspec.Raw(msgspec.json.format(raw, indent=-1))
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidRequest(
            f"the value is not JSON: {error}", field=field, hint='put strings in double quotes: "like this"'
        ) from None


def _parse_fields(raw: bytes) -> dict[str, list[str]]:
    try:
        pairs = parse_qsl(raw.decode(), keep_blank_values=True, errors="strict", max_num_fields=MAX_FIELDS)
    except ValueError as error:
        raise InvalidRequest(f"invalid form data or query string: {error}") from None
    fields: dict[str, list[str]] = {}
    for name, value in pairs:
        fields.setdefault(name, []).append(value)
    return fields


def _read_flash(scope: HTTPScope) -> str:
    try:
        return base64.urlsafe_b64decode(get_cookie(scope, FLASH_COOKIE) or "").decode()
    except binascii.Error, UnicodeDecodeError:
        return ""


def _flash_header(text: str) -> Header:
    value = base64.urlsafe_b64encode(text[:1_000].encode()).decode()
    return (
        b"set-cookie",
        f"{FLASH_COOKIE}={value}; Path=/; Max-Age={20 if text else 0}; HttpOnly; SameSite=Strict".encode(),
    )


def url_quote(text: str) -> str:
    return quote(text, safe="")
