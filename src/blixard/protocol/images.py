"""Messages and routes for named images."""

from __future__ import annotations

import datetime as dt
from typing import Self

import msgspec

from blixard.domain.image import Image, ImagePins
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import NOTHING, READ_SCOPE, SUBMIT_SCOPE, Position, Route


class PutImageRequest(Image, frozen=True, kw_only=True):
    """An image to store under a name. ``installed`` and ``size`` describe a build of it, and are only displayed."""

    installed: tuple[str, ...] = ()
    size: Position = 0

    @classmethod
    def of(cls, image: Image, pins: ImagePins | None = None) -> Self:
        pins = pins or ImagePins()
        installed = tuple(f"{name}=={version}" for name, version in sorted(pins.packages.items()))
        return cls(**msgspec.structs.asdict(image), installed=installed, size=pins.size)

    def to_image(self) -> Image:
        return Image(**{field: getattr(self, field) for field in Image.__struct_fields__})


class NamedImage(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A namespace's image. ``installed`` and ``size``, in bytes, are empty unless it was built when it was named."""

    name: str
    image: Image
    digest: str
    installed: tuple[str, ...]
    size: int
    created_at: dt.datetime
    sandbox: str | None = None
    """The id of the sandbox from which a snapshot was taken."""


PUT_IMAGE = Route(
    name="put_image",
    summary="Store an image under a name, or replace it",
    method="PUT",
    path="/images/{image}",
    request=PutImageRequest,
    reply=NamedImage,
    scopes=SUBMIT_SCOPE,
    example={"python": "3.13", "packages": ["pandas==2.3.1"]},
)
IMAGE = Route(
    name="image",
    summary="Show a named image",
    method="GET",
    path="/images/{image}",
    request=NOTHING,
    reply=NamedImage,
    served_by="images.show",
    scopes=READ_SCOPE | SUBMIT_SCOPE,
)
IMAGES = Route(
    name="images",
    summary="List the named images",
    method="GET",
    path="/images",
    request=NOTHING,
    reply=list[NamedImage],
    served_by="images.images",
    scopes=READ_SCOPE | SUBMIT_SCOPE,
)
REMOVE_IMAGE = Route(
    name="remove_image",
    summary="Remove an image's name",
    method="DELETE",
    path="/images/{image}",
    request=NOTHING,
    reply=NOTHING,
    served_by="images.remove",
    scopes=SUBMIT_SCOPE,
    status=204,
)
