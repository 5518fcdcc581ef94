"""The E2B control API: create, list, pause, fork and delete sandboxes.

E2B-specific data, such as the template and metadata, is stored in a sandbox's tags. Sandboxes without the ``e2b`` tag
are invisible to this API.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import hashlib
import re
from typing import Annotated, Any
from urllib.parse import parse_qsl, quote, unquote

import msgspec

from blixard.config.settings import Settings
from blixard.domain.artifact import STARTUP_VARIABLE
from blixard.domain.clock import EPOCH, to_microseconds
from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX, new_id
from blixard.domain.image import Image
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_RUNNING_SANDBOXES, MAX_TAGS, MAX_TIMEOUT_SECONDS, MIB
from blixard.errors import (
    BlixardError,
    Conflict,
    Forbidden,
    InvalidRequest,
    LimitExceeded,
    NotSupportedHere,
    SandboxNotFound,
)
from blixard.protocol.boxes import (
    DEFAULT_KEEP_SECONDS,
    EXTEND_SANDBOX,
    CreateSandboxRequest,
    ExtendSandboxRequest,
    SandboxState,
    SandboxView,
)
from blixard.sandboxes import e2b
from blixard.sandboxes.e2b import external_id
from blixard.server.api.http.bodies import decode
from blixard.server.api.http.response import Response, json_response
from blixard.server.e2b import startup
from blixard.server.e2b.errors import error_codes, format_error
from blixard.server.e2b.files import run_helper
from blixard.server.e2b.options import check_network, warn_once
from blixard.server.e2b.request import E2bRequest
from blixard.server.e2b.template_context import HOME, TemplateContext, has_saved_home
from blixard.server.e2b.templates import BUILT_IN, describe_snapshot, find_template
from blixard.server.e2b.tokens import AccessTokens, TokenKind

TAG = e2b.TAG
PUBLIC_TAG = f"{TAG}.public"
"""Tag of sandboxes whose ports are open to anyone who knows the host name."""
_TEMPLATE, _METADATA, _RETENTION = f"{TAG}.template=", f"{TAG}.metadata.", f"{TAG}.retention="
_HOST_MASK = f"{TAG}.host="
_REBOOT = f"{TAG}.reboot"
"""Tag of sandboxes that do not resume their processes after a timeout."""
ENVD_VERSION = "0.6.4"
"""The version of envd, E2B's sandbox agent, whose calls are all supported. Clients then avoid newer calls."""
ABANDONED_KEEP_SECONDS = 3600.0
"""How long files are kept after a sandbox times out. E2B deletes them immediately, so clients rarely clean up."""
DEFAULT_SECONDS = 300.0
METRICS_INTERVAL = 5
"""E2B samples every five seconds, so a range that has just ended still includes the current sample."""
MAX_PAGE = 100
_SAFE = " !#$&'()*+,-./:;<>?@[]^_`{|}~\""
"""Punctuation that is not percent-encoded in tags. ``%`` and ``=`` must be encoded."""
_EVERYTHING = {"0.0.0.0/0", "::/0"}
_CURSOR = re.compile(r"([0-9]{1,20})-(\S+)")


class AutoResume(msgspec.Struct, frozen=True):
    enabled: bool = False


class NewSandboxRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to create a sandbox.

    Unknown fields from other client versions are ignored. For the ``Any`` fields, only presence matters.
    """

    template: str = msgspec.field(name="templateID", default="base")
    timeout: float = DEFAULT_SECONDS
    metadata: dict[str, str] | None = None
    environment: dict[str, str] | None = msgspec.field(name="envVars", default=None)
    cpus: float | None = msgspec.field(name="cpuCount", default=None)
    memory_mb: int | None = msgspec.field(name="memoryMB", default=None)
    auto_pause: bool | None = msgspec.field(name="autoPause", default=None)
    auto_pause_memory: bool | None = msgspec.field(name="autoPauseMemory", default=None)
    auto_resume: AutoResume | None = msgspec.field(name="autoResume", default=None)
    retention: Annotated[int, msgspec.Meta(ge=0)] | None = msgspec.field(name="pausedRetentionSeconds", default=None)
    internet: bool | None = msgspec.field(name="allow_internet_access", default=None)
    network: dict[str, Any] | None = None
    mcp: Any = None
    volumes: Any = msgspec.field(name="volumeMounts", default=None)
    iam: Any = None


class TimeoutRequest(msgspec.Struct, frozen=True):
    timeout: float = DEFAULT_SECONDS


class ForkRequest(TimeoutRequest, frozen=True):
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_RUNNING_SANDBOXES)] = 1


class SnapshotRequest(msgspec.Struct, frozen=True):
    name: str | None = None
    memory: bool | None = None


class Usage(msgspec.Struct, frozen=True):
    """The result of ``e2b_helper.measure``."""

    cpus: float
    memory: int
    disk: int


def clamp_timeout(timeout: float) -> float:
    """Clamp a client's timeout to the allowed range of idle timeouts."""
    return min(max(timeout, 1.0), MAX_TIMEOUT_SECONDS)


async def _set_timeout(request: E2bRequest, sandbox: str, seconds: float) -> SandboxView:
    body = ExtendSandboxRequest(idle_timeout=clamp_timeout(seconds), pause_after=clamp_timeout(seconds))
    return await request.link.call(EXTEND_SANDBOX, body, sandbox=sandbox)


def _warn_about_memory(isolation: Isolation) -> None:
    if isolation is not Isolation.MAXIMUM:
        warn_once("keep_memory", "pausing stops all processes, unless server.e2b_isolation is maximum")


def build_tags(params: NewSandboxRequest) -> tuple[str, ...]:
    pairs = [_to_tag(key, value) for key, value in (params.metadata or {}).items()]
    is_public = (params.network or {}).get("allowPublicTraffic") is not False
    retention = () if params.retention is None else (f"{_RETENTION}{min(params.retention, int(DEFAULT_KEEP_SECONDS))}",)
    mask = (params.network or {}).get("maskRequestHost")
    options = (*[PUBLIC_TAG] * is_public, *[_HOST_MASK + quote(str(mask), "${}:[]")] * bool(mask))
    options += (_REBOOT,) * (params.auto_pause_memory is False)
    own = TAG, *options, _TEMPLATE + quote(params.template, _SAFE), *retention
    if len(own) + len(pairs) > MAX_TAGS:
        raise LimitExceeded(f"the metadata has {len(pairs)} keys; the limit is {MAX_TAGS - len(own)}", field="metadata")
    return *own, *pairs


def _to_tag(key: str, value: str) -> str:
    pair = f"{quote(key, _SAFE)}={quote(value, _SAFE)}"
    limit = MAX_NAME_LENGTH - len(_METADATA)
    if len(pair) > limit:
        raise InvalidRequest(
            f"the metadata key {key[:50]!r} and its value have {len(pair)} characters when percent-encoded; "
            f"the limit is {limit}",
            field="metadata",
            hint="shorten the value, or store it in a file",
        )
    return _METADATA + pair


def retention_seconds(tags: tuple[str, ...], default: float) -> float:
    """Return how long the files of a paused sandbox are kept: its requested retention, or else ``default``."""
    values = (tag.removeprefix(_RETENTION) for tag in tags if tag.startswith(_RETENTION))
    return next((float(value) for value in values if value.isdecimal()), default)


def full_id(shown: str) -> str:
    return SANDBOX_ID_PREFIX + external_id(shown)


def get_template(view: SandboxView) -> str:
    return next((unquote(tag.removeprefix(_TEMPLATE)) for tag in view.tags if tag.startswith(_TEMPLATE)), BUILT_IN[0])


def get_host_mask(view: SandboxView) -> str:
    """Return the Host header that the sandbox's servers receive, or an empty string to keep the caller's."""
    return next((tag.removeprefix(_HOST_MASK) for tag in view.tags if tag.startswith(_HOST_MASK)), "")


def get_metadata(view: SandboxView) -> dict[str, str]:
    pairs = (tag.removeprefix(_METADATA).partition("=") for tag in view.tags if tag.startswith(_METADATA))
    return {unquote(key): unquote(value) for key, _, value in pairs}


class Lifecycle:
    """Creates and resumes sandboxes. ``domain`` is the parent domain of their ports' host names."""

    def __init__(self, tokens: AccessTokens, settings: Settings, domain: str) -> None:
        self._tokens = tokens
        self._hosts = settings.server.e2b_hosts
        self._isolation = Isolation(settings.server.e2b_isolation)
        self._limits = settings.sandbox
        self._domain = domain

    async def create(self, request: E2bRequest) -> Response:
        params = await request.read(NewSandboxRequest)
        image = await find_template(request, params.template)
        for name, value in (("mcp", params.mcp), ("volumeMounts", params.volumes), ("iam", params.iam)):
            if value:
                raise NotSupportedHere(f"this server does not support {name}", hint="omit it")
        hosts, tags = self._get_allowed_hosts(params), build_tags(params)
        check_network(params.network or {}, has_hosts=bool(hosts))
        if (params.retention or 0) > DEFAULT_KEEP_SECONDS:
            raise NotSupportedHere("a paused sandbox is kept for at most one week", hint="shorten the retention")
        if params.auto_pause and params.auto_pause_memory is not False:
            _warn_about_memory(self._isolation)
        context, needs_setup = TemplateContext.of(image), image is not None and has_saved_home(image)
        start = {STARTUP_VARIABLE: startup.START_SCRIPT} if context.start or context.ready else {}
        timeout = DEFAULT_SECONDS if needs_setup else clamp_timeout(params.timeout)
        create_request = CreateSandboxRequest(
            id=_make_sandbox_id(request),
            isolation=self._isolation,
            environment={"HOME": HOME, **start, **(params.environment or {})},
            grants=Grants(hosts=hosts),
            memory_mb=params.memory_mb,
            cpus=params.cpus,
            image=image,
            tags=tags,
            work_mount=context.work_mount if self._isolation is Isolation.STANDARD else None,
            idle_timeout=timeout,
            pause_after=timeout,
            auto_resume=params.auto_resume is not None and params.auto_resume.enabled,
            keep=retention_seconds(tags, DEFAULT_KEEP_SECONDS if params.auto_pause else ABANDONED_KEEP_SECONDS),
        )
        if needs_setup:
            view = await _set_timeout(
                request, await self._create_from_template(request, create_request), params.timeout
            )
        else:
            view = await request.sandboxes.create(create_request)
        return json_response(await self._connection_info(request, view), 201)

    async def _create_from_template(self, request: E2bRequest, body: CreateSandboxRequest) -> str:
        """Create a sandbox, apply its template, and return its id. If that fails, delete the sandbox."""
        view = await request.sandboxes.create(body)
        try:
            if body.work_mount and await startup.measure_work(request, view.id) > self._limits.disk // 2:
                warn_once("set_workdir", "a directory that is larger than half of sandbox.disk stays read-only")
                await request.sandboxes.end(view.id)
                view = await request.sandboxes.create(msgspec.structs.replace(body, id=new_id("box"), work_mount=None))
            if isinstance(body.image, Image) and body.image.files is None:
                await startup.copy_files(request, view)
            await startup.start(request, view)
        except BlixardError:
            await request.sandboxes.end(view.id)
            raise
        return view.id

    async def fork(self, request: E2bRequest, sandbox: str) -> Response:
        """Fork a sandbox. Further forks are copies of the first, so that all have the same files."""
        source, params = await find(request, sandbox), await request.read(ForkRequest)
        results: list[dict[str, object]] = []
        first = None
        for _ in range(params.count):
            try:
                view = await request.sandboxes.fork((first or source).id)
                await startup.start(request, view)
            except BlixardError as error:
                if first is None:
                    raise
                results.append({"error": {"code": error_codes(error)[0], "message": format_error(error)}})
            else:
                first = first or await _set_timeout(request, view.id, params.timeout)
                results.append({"sandbox": await self._connection_info(request, view)})
        return json_response(results, 201)

    def _get_allowed_hosts(self, params: NewSandboxRequest) -> tuple[str, ...]:
        """Return the hosts that the sandbox may reach. Raises ``Forbidden`` if the client supplies its own rules.

        Older clients and some frameworks always request internet access, so such a request gets whatever the server
        allows.
        """
        network = params.network or {}
        allowed, denied = (set(network.get(name) or ()) for name in ("allowOut", "denyOut"))
        if params.internet is False or (denied & _EVERYTHING and not allowed):
            return ()
        if allowed or denied:
            raise Forbidden(
                "this server does not support per-sandbox host allowlists",
                hint="omit network; the allowed hosts are set by `server.e2b_hosts`",
            )
        return self._hosts

    async def _connection_info(self, request: E2bRequest, view: SandboxView) -> dict[str, object]:
        issued = await self._tokens.issue(request.digest, view.id)
        return {
            "templateID": get_template(view),
            "sandboxID": external_id(view.id),
            "clientID": "blixard",
            "envdVersion": ENVD_VERSION,
            "envdAccessToken": issued[TokenKind.PROGRAMS],
            "trafficAccessToken": issued[TokenKind.CODE],
            "domain": self._domain,
        }

    async def connect(self, request: E2bRequest, sandbox: str) -> Response:
        """Resume a sandbox, and let it run for at least the given time."""
        view = await find(request, sandbox)
        seconds = clamp_timeout((await request.read(TimeoutRequest)).timeout)
        if view.timed_out and _REBOOT in view.tags and view.isolation is Isolation.MAXIMUM:
            await request.sandboxes.resume(view.id)  # only a running sandbox can discard its memory
            await request.sandboxes.pause(view.id, keep_memory=False)
        if seconds > view.idle_timeout:
            await _set_timeout(request, view.id, seconds)
        if view.pauses_at is None or view.pauses_at < dt.datetime.now(dt.UTC) + dt.timedelta(seconds=seconds):
            await request.sandboxes.resume(view.id)
        if view.state is SandboxState.PAUSED:
            with contextlib.suppress(InvalidRequest):  # a broken start command must not make the files inaccessible
                await startup.start(request, view)
        return json_response(await self._connection_info(request, view))

    async def metrics(self, request: E2bRequest, sandbox: str) -> Response:
        """Return the current usage if the requested range includes it. No history is kept."""
        view, now = await find(request, sandbox), dt.datetime.now(dt.UTC)
        at = int(now.timestamp())
        start, end = (_parse_int(request.query, name, at) for name in ("start", "end"))
        if view.state is not SandboxState.RUNNING or not start <= at <= end + METRICS_INTERVAL:
            return json_response([])
        inside = msgspec.structs.replace(request, sandbox=view.id)
        reply = await run_helper(inside, "measure", directories=[HOME, "/work"])
        usage, cpus = decode(msgspec.json.Decoder(Usage), reply.body), max(1, int(view.cpus or 1))
        sample = {
            "timestamp": now,
            "timestampUnix": at,
            "cpuCount": cpus,
            "cpuUsedPct": round(100 * usage.cpus / cpus, 1),
            "memUsed": usage.memory,
            "memTotal": view.memory_mb * MIB if view.memory_mb else self._limits.memory,
            "memCache": 0,
            "diskUsed": usage.disk,
            "diskTotal": self._limits.disk,
        }
        return json_response([sample])


def _make_sandbox_id(request: E2bRequest) -> str:
    """Return a new sandbox id, derived from the idempotency key if the request has one."""
    if not (key := request.header("idempotency-key")):
        return new_id("box")
    return SANDBOX_ID_PREFIX + hashlib.sha256(f"{request.digest}:{key}".encode()).hexdigest()[:26]


async def find(request: E2bRequest, sandbox: str) -> SandboxView:
    """Return a live E2B sandbox. Raises ``SandboxNotFound`` for any other sandbox, which may have more privileges."""
    view = await request.sandboxes.get(full_id(sandbox))
    if TAG not in view.tags or view.state is SandboxState.ENDED:
        raise SandboxNotFound(sandbox)
    return view


def serialize_sandbox(view: SandboxView) -> dict[str, object]:
    return {
        "templateID": get_template(view),
        "sandboxID": external_id(view.id),
        "clientID": "blixard",
        "startedAt": view.created_at,
        "endAt": (view.pauses_at or view.used_at + dt.timedelta(seconds=view.idle_timeout)).replace(microsecond=0),
        "envdVersion": ENVD_VERSION,
        "cpuCount": max(1, int(view.cpus or 1)),
        "memoryMB": view.memory_mb or 1024,
        "diskSizeMB": 1024,
        "state": _e2b_state(view),
        "metadata": get_metadata(view),
        "pausedRetentionSeconds": int(retention_seconds(view.tags, 0)) or None,
        "expiresAt": view.expires_at,
    }


async def show(request: E2bRequest, sandbox: str) -> Response:
    return json_response(serialize_sandbox(await find(request, sandbox)))


def _e2b_state(view: SandboxView) -> str:
    return "paused" if view.state is SandboxState.PAUSED else "running"


async def list_all(request: E2bRequest) -> Response:
    """List a page of sandboxes. The token is the last one's sort key, so deletions between pages skip none."""
    query = request.query
    views = await request.sandboxes.list(
        states=[state for state in SandboxState if state is not SandboxState.ENDED], tag=TAG
    )
    is_ascending = query.get("order") == "asc"
    chosen = sorted(_apply_filters(views, query), key=_sort_key, reverse=not is_ascending)
    if token := query.get("nextToken"):
        if (found := _CURSOR.fullmatch(token)) is None:
            raise InvalidRequest(
                f"invalid page token {token[:40]!r}", field="nextToken", hint="restart from the first page"
            )
        last = int(found[1]), found[2]
        chosen = [view for view in chosen if (_sort_key(view) > last if is_ascending else _sort_key(view) < last)]
    page = chosen[: min(max(_parse_int(query, "limit", MAX_PAGE), 1), MAX_PAGE)]
    response = json_response([serialize_sandbox(view) for view in page])
    if len(page) < len(chosen):
        response.headers.append((b"x-next-token", "{}-{}".format(*_sort_key(page[-1])).encode()))
    return response


def _sort_key(view: SandboxView) -> tuple[int, str]:
    return to_microseconds(view.created_at), view.id


def _apply_filters(views: list[SandboxView], query: dict[str, str]) -> list[SandboxView]:
    states = [state for state in query.get("state", "").split(",") if state] or ["running", "paused"]
    # Clients percent-encode each name and value, and then the whole string again.
    pairs = parse_qsl(query.get("metadata", ""), keep_blank_values=True)
    metadata = {unquote(key): unquote(value) for key, value in pairs}
    try:
        since = dt.datetime.fromisoformat(query["startedAfter"]) if query.get("startedAfter") else EPOCH
    except ValueError:
        raise InvalidRequest("startedAfter is not an ISO 8601 time", field="startedAfter") from None
    return [
        view
        for view in views
        if _e2b_state(view) in states
        and metadata.items() <= get_metadata(view).items()
        and query.get("template", "") in {"", get_template(view)}
        and view.created_at >= since.replace(tzinfo=since.tzinfo or dt.UTC)
    ]


def _parse_int(query: dict[str, str], name: str, default: int) -> int:
    if not (text := query.get(name)):
        return default
    if not (text.isascii() and text.isdecimal() and len(text) < 20):
        raise InvalidRequest(f"{text[:40]!r} is not a number", field=name)
    return int(text)


async def end(request: E2bRequest, sandbox: str) -> Response:
    await request.sandboxes.end((await find(request, sandbox)).id)
    return Response(204)


async def snapshot(request: E2bRequest, sandbox: str) -> Response:
    view, params = await find(request, sandbox), await request.read(SnapshotRequest)
    if params.memory is False and view.isolation is Isolation.MAXIMUM:
        raise NotSupportedHere("a snapshot of a VM includes its memory", hint="omit the mode")
    if params.memory and view.isolation is not Isolation.MAXIMUM:
        raise NotSupportedHere("snapshots contain only files, not memory", hint="omit the mode")
    named = await request.sandboxes.snapshot(view.id, params.name or new_id("snapshot"))
    return json_response(describe_snapshot(named.name), 201)


async def extend(request: E2bRequest, sandbox: str) -> Response:
    view = await find(request, sandbox)
    await _set_timeout(request, view.id, (await request.read(TimeoutRequest)).timeout)
    return Response(204)


async def pause(request: E2bRequest, sandbox: str) -> Response:
    """Pause a sandbox explicitly. Its files are then kept as long as those of any other sandbox."""
    view = await find(request, sandbox)
    if view.state is SandboxState.PAUSED:
        raise Conflict("the sandbox is already paused")
    if keep_memory := (await request.read(SnapshotRequest)).memory is not False:
        _warn_about_memory(view.isolation)
    await request.sandboxes.extend(view.id, keep=retention_seconds(view.tags, DEFAULT_KEEP_SECONDS))
    await request.sandboxes.pause(view.id, keep_memory=keep_memory)
    return Response(204)
