"""Template tags. ``name:v1`` is the named image ``name.tag.v1``, and the tag ``default`` is the image ``name``."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.domain.requirements import check_image_name
from blixard.errors import InvalidRequest, NotFound
from blixard.protocol.images import PUT_IMAGE, NamedImage, PutImageRequest
from blixard.server.api.http.response import Response, json_response
from blixard.server.e2b.request import E2bRequest

DEFAULT_TAG = "default"
_SEPARATOR = ".tag."


class TagsRequest(msgspec.Struct, frozen=True):
    tags: list[str]
    target: str = ""
    name: str = ""


def to_image_name(reference: str) -> str:
    """Return the image of ``NAME[:TAG]``. Raises ``InvalidRequest``."""
    name, colon, tag = reference.partition(":")
    if colon and not re.fullmatch(r"[\w.-]+", tag):
        raise InvalidRequest(
            f"{tag[:40]!r} is not a valid tag", hint="use letters, digits, dots, dashes and underscores"
        )
    return check_image_name(name if tag.lower() in {"", DEFAULT_TAG} else name + _SEPARATOR + tag.lower(), field="name")


def to_image_names(reference: str, tags: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(to_image_name(f"{reference.partition(':')[0]}:{tag}") for tag in tags))


async def find_tags(request: E2bRequest, name: str) -> dict[str, NamedImage]:
    """Return a template's images by tag. Raises ``NotFound`` if it has none."""
    tags = {
        each.name.removeprefix(name).removeprefix(_SEPARATOR) or DEFAULT_TAG: each
        for each in await AsyncClient(request.link).images.list()
        if each.name == name or each.name.startswith(name + _SEPARATOR)
    }
    if not tags:
        raise NotFound(f"there is no template {name[:200]!r}")
    return tags


async def copy_image(request: E2bRequest, source: NamedImage, names: Iterable[str]) -> None:
    body = PutImageRequest(**msgspec.structs.asdict(source.image), installed=source.installed, size=source.size)
    for name in names:
        await request.link.call(PUT_IMAGE, body, image=name)


def _get_build_id(named: NamedImage) -> uuid.UUID:
    return uuid.UUID(named.digest[:32])


async def assign(request: E2bRequest) -> Response:
    params = await request.read(TagsRequest)
    source = await AsyncClient(request.link).images.show(to_image_name(params.target))
    await copy_image(request, source, to_image_names(params.target, params.tags))
    return json_response({"tags": params.tags, "buildID": _get_build_id(source)}, 201)


async def remove(request: E2bRequest) -> Response:
    params = await request.read(TagsRequest)
    names = to_image_names(params.name, params.tags)
    for named in (await find_tags(request, params.name)).values():
        if named.name in names:
            await AsyncClient(request.link).images.remove(named.name)
    return Response(204)


async def list_all(request: E2bRequest, name: str) -> Response:
    tags = await find_tags(request, name)
    return json_response(
        [{"tag": tag, "buildID": _get_build_id(each), "createdAt": each.created_at} for tag, each in tags.items()]
    )
