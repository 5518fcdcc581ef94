"""E2B's templates and snapshots, which are the namespace's named images."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime as dt
import secrets
import uuid
import weakref
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from typing import Annotated, Any

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX
from blixard.domain.image import Image, check_image, format_requirements, parse_requirements
from blixard.domain.network.host import credential_names
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import KIB, MAX_TAGS
from blixard.errors import BlixardError, Conflict, InvalidRequest, LimitExceeded, NotFound, NotSupportedHere
from blixard.server.api.http.asgi import HTTPScope, Receive
from blixard.server.api.http.bodies import is_encrypted, read_body
from blixard.server.api.http.response import Response, json_response
from blixard.server.e2b.errors import format_error
from blixard.server.e2b.hosts import check_base
from blixard.server.e2b.request import E2bRequest
from blixard.server.e2b.template_context import HOME, TemplateContext
from blixard.server.e2b.template_steps import StepTranslator, TemplateStep, is_replaced
from blixard.server.e2b.template_tags import DEFAULT_TAG, copy_image, find_tags, to_image_name, to_image_names

BUILT_IN = ("base", "code-interpreter-v1")
"""Templates that stand for the server's own system, unless an image has that name."""
UPLOAD_PATH = "/template-files/"
MAX_BUILDS = 20
"""How many builds of one API key are remembered, and how many can run at once."""
MAX_COPIES = 20
MAX_COPY_BYTES = 64 * KIB
"""Size limit of a ``copy`` step's archive, which becomes part of a command."""
MAX_LOG_ENTRIES = 1_000


class NewTemplateRequest(msgspec.Struct, frozen=True):
    name: str = ""
    tags: Annotated[list[str], msgspec.Meta(max_length=MAX_TAGS)] | None = None


class StartBuildRequest(msgspec.Struct, frozen=True, rename="camel"):
    from_image: str | None = None
    from_template: str = BUILT_IN[0]
    from_image_registry: Any = None  # Only its presence is checked.
    steps: tuple[TemplateStep, ...] = ()
    force: bool = False
    start_cmd: str | None = None
    ready_cmd: str | None = None


@dataclasses.dataclass
class _Upload:
    digest: str
    """The API key that requested the URL."""
    data: bytes | None = None
    secret: str = dataclasses.field(default_factory=secrets.token_hex)


@dataclasses.dataclass
class _Build:
    name: str
    images: list[str]
    """The names of the result, one for each tag."""
    uploads: dict[str, _Upload] = dataclasses.field(default_factory=dict)
    entries: list[dict[str, object]] = dataclasses.field(default_factory=list)
    task: asyncio.Task[object] | None = None

    def log(self, message: str, level: str = "info") -> None:
        if len(self.entries) < MAX_LOG_ENTRIES:
            self.entries.append({"timestamp": dt.datetime.now(dt.UTC), "level": level, "message": message})


async def find_template(request: E2bRequest, name: str) -> Image | None:
    """Return a template's image, or None for the server's own system. Raises ``NotFound``."""
    with contextlib.suppress(NotFound, InvalidRequest):
        return (await AsyncClient(request.link).images.show(to_image_name(name))).image
    if name not in BUILT_IN:
        raise NotFound(
            f"there is no template {name!r}", hint=f"build it with Template.build, or choose from {', '.join(BUILT_IN)}"
        )
    return None


async def show(request: E2bRequest, name: str) -> Response:
    await (find_template if ":" in name or name in BUILT_IN else find_tags)(request, name)
    return json_response({"templateID": name, "public": False})


async def remove(request: E2bRequest, name: str) -> Response:
    """Remove a template with all its tags, or the one tag in ``NAME:TAG``."""
    images = [to_image_name(name)] if ":" in name else [each.name for each in (await find_tags(request, name)).values()]
    for image in images:
        await AsyncClient(request.link).images.remove(image)
    return Response(204)


def describe_snapshot(name: str) -> dict[str, object]:
    return {"snapshotID": name, "names": [name]}


async def list_snapshots(request: E2bRequest) -> Response:
    """List the snapshots, in one page."""
    sandbox = request.query.get("sandboxID", "").removeprefix(SANDBOX_ID_PREFIX)
    names = [
        named.name
        for named in await AsyncClient(request.link).images.list()
        if named.image.files and (not sandbox or named.sandbox == SANDBOX_ID_PREFIX + sandbox)
    ]
    return json_response([describe_snapshot(name) for name in names if request.query.get("name", name) == name])


class TemplateBuilds:
    """Builds templates in jobs, and keeps their status in memory. Build commands may reach ``hosts``."""

    def __init__(self, hosts: tuple[str, ...], isolation: Isolation) -> None:
        self._isolation = isolation
        self._hosts = tuple(host for host in hosts if not credential_names((host,)))
        self._builds = defaultdict[str, dict[str, _Build]](dict)
        """The builds of each API key by id, oldest first."""
        self._uploads = weakref.WeakValueDictionary[str, _Upload]()
        """Keyed by the secret in the URL, because clients upload without their API key."""

    async def create(self, request: E2bRequest) -> Response:
        params, builds = await request.read(NewTemplateRequest), self._builds[request.digest]
        name, *tags = params.name.split(":", 1) + (params.tags or [])
        images = to_image_names(name, tags or [DEFAULT_TAG])
        if len(builds) >= MAX_BUILDS:
            idle = [key for key, build in builds.items() if build.task is None or build.task.done()]
            if not idle:
                raise LimitExceeded(f"this API key is already running {MAX_BUILDS} builds", hint="try again later")
            del builds[idle[0]]
        builds[build_id := str(uuid.uuid4())] = _Build(name, images)
        reply = {"templateID": name, "buildID": build_id, "public": False, "names": [name], "aliases": [name]}
        return json_response({**reply, "tags": tags}, 202)

    async def link_upload(self, request: E2bRequest, name: str, files_hash: str) -> Response:
        """Return the URL for a ``copy`` step's archive. The request does not say which build of the name it is for."""
        upload = _Upload(request.digest)
        for build in self._builds[request.digest].values():
            if build.name == name and build.task is None and len(build.uploads) < MAX_COPIES:
                upload = build.uploads.setdefault(files_hash, upload)
                self._uploads[upload.secret] = upload
        if upload.secret not in self._uploads:
            raise LimitExceeded(f"a template can have at most {MAX_COPIES} copy steps")
        scheme = "https" if is_encrypted(request.scope) else "http"
        url = f"{scheme}://{request.header('host')}{UPLOAD_PATH}{upload.secret}"
        return json_response({"present": False, "url": url}, 201)

    async def upload(self, scope: HTTPScope, receive: Receive, admit: Callable[[str], Awaitable[None]]) -> Response:
        """Receive an archive. ``admit`` checks the API key that requested the URL, by its digest."""
        if (upload := self._uploads.pop(scope["path"].removeprefix(UPLOAD_PATH), None)) is None:
            raise NotFound("the upload URL has expired")
        await admit(upload.digest)
        with contextlib.suppress(LimitExceeded):  # reported by ``start``, because clients do not show this response
            upload.data = await read_body(scope, receive, MAX_COPY_BYTES)
        return Response(200)

    async def start(self, request: E2bRequest, build_id: str) -> Response:
        params, build = await request.read(StartBuildRequest), self._find(request, build_id)
        parent = await _find_parent(request, params, self._hosts)
        for host in parent.hosts:
            if host not in self._hosts:
                build.log(f"the build cannot reach its parent's host {host}, which is not in server.e2b_hosts", "warn")
        parent = msgspec.structs.replace(parent, hosts=self._hosts)
        uploads = {key: upload.data for key, upload in build.uploads.items() if upload.data is not None}
        if any(step.type == "COPY" and step.files_hash not in uploads for step in params.steps):
            raise LimitExceeded(
                f"the files of a copy step are limited to {MAX_COPY_BYTES // KIB} KiB when compressed",
                hint="put larger files in the base image, or upload them to a sandbox and take a snapshot",
            )
        translator = StepTranslator(parent, uploads)
        if params.start_cmd:
            translator.context.start, translator.context.ready = params.start_cmd, ""
        translator.context.ready = params.ready_cmd or translator.context.ready
        image = await _drop_replaced_pins(request, translator.translate(params.steps, skips_cache=params.force))
        check_image(image)
        if build.task is not None:
            raise Conflict("the build has already started")
        for note in _list_differences(image, translator.context):
            build.log(note, "warn")
        build.task = asyncio.create_task(self._build(request, build, image))
        return Response(202)

    async def _build(self, request: E2bRequest, build: _Build, image: Image) -> None:
        built = await AsyncClient(request.link).images.build(
            build.images[0], image, build.log, isolation=self._isolation
        )
        await copy_image(request, built, build.images[1:])

    async def status(self, request: E2bRequest, build_id: str) -> Response:
        build, offset = self._find(request, build_id), request.query.get("logsOffset", "")
        entries = build.entries[int(offset[:9]) if offset.isdecimal() else 0 :]
        reply: dict[str, object] = {"templateID": build.name, "buildID": build_id, "logs": [], "logEntries": entries}
        if build.task is None or not build.task.done():
            return json_response({**reply, "status": "waiting" if build.task is None else "building"})
        try:
            build.task.result()
        except BlixardError as error:
            return json_response({**reply, "status": "error", "reason": {"message": format_error(error)}})
        return json_response({**reply, "status": "ready"})

    def _find(self, request: E2bRequest, build_id: str) -> _Build:
        if (build := self._builds[request.digest].get(build_id)) is None:
            raise NotFound(
                "build not found for this API key; the server may have restarted", hint="rebuild the template"
            )
        return build


def _list_differences(image: Image, context: TemplateContext) -> Iterator[str]:
    yield "CPU, memory and disk sizes are set by the server, not by the template"
    if image.commands:
        yield "sudo, curl and git are added only if the base's package mirror is in server.e2b_hosts"
    elif context.directory not in ("", HOME):
        yield f"the working directory requires a base image; commands start in {HOME}"
    if context.work_mount == "/work":
        yield "the files that steps put in /work are lost; choose another working directory"
    if context.user not in ("user", "root"):
        yield f"the user {context.user} selects only the home directory of steps; a sandbox has a single user"
    if context.start:
        yield "the start command runs when a sandbox starts, not during the build"


async def _drop_replaced_pins(request: E2bRequest, image: Image) -> Image:
    """Remove the versions that the template's own packages replace from the lock that it inherited."""
    if image.lock is None or image.requirements or not image.packages:
        return image
    lock = b"".join([chunk async for chunk in request.link.read_blob(image.lock)]).decode(errors="replace")
    kept = await asyncio.to_thread(
        lambda: [line for line in parse_requirements(lock) if not is_replaced(line.text, image.packages)]
    )
    digest = await request.link.put_blob(format_requirements(kept).encode()) if kept else None
    return msgspec.structs.replace(image, lock=digest)


async def _find_parent(request: E2bRequest, params: StartBuildRequest, hosts: tuple[str, ...]) -> Image:
    """Return the image to which a build adds its steps. Raises ``NotSupportedHere`` for an unsupported option."""
    if params.from_image_registry:
        raise NotSupportedHere(
            "templates cannot contain registry credentials",
            hint="run `blixard image build NAME --base IMAGE --build-secret ...`, and use from_template(NAME)",
        )
    if params.from_image is not None:
        check_base(params.from_image, hosts)
        return Image(base=params.from_image)
    parent = await find_template(request, params.from_template) or Image()
    if parent.files is not None:
        raise NotSupportedHere("a template cannot be built from a snapshot", hint="use the snapshot's own template")
    return parent
