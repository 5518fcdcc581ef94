"""Named images. A name is resolved at submission, so retries, children and schedules keep their image."""

from __future__ import annotations

import difflib
import hashlib

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.teams.secrets import SecretService
from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.images import StoredImage
from blixard.domain.image import Image, check_image
from blixard.domain.requirements import check_image_name
from blixard.domain.rules.limits import MAX_IMAGES, MAX_SPEC_BYTES
from blixard.domain.spec import JobSpec, replace_image
from blixard.domain.values.vm_snapshot import read_vm_snapshot
from blixard.errors import ImageNotFound, InvalidRequest, LimitExceeded
from blixard.protocol.images import NamedImage, PutImageRequest


class ImageService:
    def __init__(self, core: Core, secrets: SecretService) -> None:
        self._images = core.repositories.images
        self._blob_access = core.blob_access
        self._blobs = core.blobs
        self._secrets = secrets
        self._clock = core.clock

    async def put(
        self, namespace: str, name: str, request: PutImageRequest, *, sandbox: str | None = None
    ) -> NamedImage:
        """Store or replace an image. Raises ``InvalidRequest``, ``LimitExceeded`` or ``BlobNotFound``."""
        check_image_name(name, field="name")
        check_image(request)
        if request.if_missing:
            raise InvalidRequest(
                "if_missing is not supported for named images", field="if_missing", hint="remove if_missing"
            )
        body = msgspec.json.encode(request)
        if len(body) > MAX_SPEC_BYTES:
            raise LimitExceeded(f"the image is {len(body)} bytes of JSON; the limit is {MAX_SPEC_BYTES}", field="image")
        await self._secrets.check_exist(namespace, request.secrets)
        for digest in request.blobs():
            await self._blob_access.ensure(namespace, digest)
        snapshot = None if request.files is None else await read_vm_snapshot(self._blobs.read(request.files))
        chunks = [] if snapshot is None else snapshot.chunks
        await self._blob_access.check(namespace, chunks)
        for digest in chunks:
            await self._blobs.ensure(digest)
        stored = StoredImage(name, body.decode(), self._clock.now(), sandbox)
        if not await self._images.put(namespace, stored, chunks, max_count=MAX_IMAGES):
            raise LimitExceeded(
                f"the namespace already has {MAX_IMAGES} named images (MAX_IMAGES)",
                field="name",
                hint="remove one with `blixard image prune NAME`",
            )
        return _image_view(stored)

    async def find(self, namespace: str, name: str) -> NamedImage | None:
        stored = await self._images.find(namespace, name)
        return None if stored is None else _image_view(stored)

    async def show(self, namespace: str, name: str) -> NamedImage:
        """Return a named image. Raises ``ImageNotFound``."""
        if (found := await self.find(namespace, name)) is None:
            raise ImageNotFound(name)
        return found

    async def images(self, namespace: str) -> list[NamedImage]:
        return [_image_view(stored) for stored in await self._images.list_all(namespace)]

    async def remove(self, namespace: str, name: str) -> None:
        """Remove a name. Existing jobs and schedules keep the image. Raises ``ImageNotFound``."""
        if not await self._images.remove(namespace, name):
            raise ImageNotFound(name)

    async def get(self, namespace: str, name: str) -> Image:
        """Return the image that a request names. Raises ``InvalidRequest``."""
        if (found := await self.find(namespace, name)) is not None:
            return found.image
        names = [stored.name for stored in await self._images.list_all(namespace)]
        close = difflib.get_close_matches(name, names, n=1)
        raise InvalidRequest(
            f"there is no image {name!r} for sandboxes",
            field="requirements.image",
            hint=f"did you mean {close[0]}?"
            if close
            else f"build it with `blixard image build {name} --with PACKAGE`; a VM image requires isolation maximum, "
            "and a persistent sandbox can use one only through its worker's vm.image setting",
        )

    async def resolve(self, namespace: str, spec: JobSpec) -> JobSpec:
        """Replace the name of an image with the image itself. Raises ``InvalidRequest``.

        For a job in a virtual machine, an unknown name is left for the worker, which may have such a guest image.
        """
        name = spec.requirements.image
        if name is None or (spec.requirements.in_vm and await self.find(namespace, name) is None):
            return spec
        if spec.image is not None:
            raise InvalidRequest("image and image name are mutually exclusive", field="image", hint="remove one")
        return replace_image(spec, await self.get(namespace, check_image_name(name)))


def _image_view(stored: StoredImage) -> NamedImage:
    request = msgspec.json.decode(stored.body, type=PutImageRequest)
    image = request.to_image()
    return NamedImage(
        name=stored.name,
        image=image,
        digest=hashlib.sha256(msgspec.json.encode(image)).hexdigest(),
        installed=request.installed,
        size=request.size,
        created_at=to_datetime(stored.created_at),
        sandbox=stored.sandbox,
    )
