"""Named images."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_text, encode
from blixard.core.storage.statements import Repository


class StoredImage(NamedTuple):
    """``body`` is JSON, and ``created_at`` is in microseconds since the epoch."""

    name: str
    body: str
    created_at: int
    sandbox: str | None = None


def _images_from_rows(rows: Sequence[Row]) -> list[StoredImage]:
    return [
        StoredImage(as_text(name), as_text(body), as_int(created_at), None if sandbox is None else as_text(sandbox))
        for name, body, created_at, sandbox in rows
    ]


class ImageRepository(Repository):
    async def put(self, namespace: str, image: StoredImage, chunks: Sequence[str], *, max_count: int) -> bool:
        """Store or replace an image. Return False if the namespace already has ``max_count`` other images."""
        key: Params = {"namespace": namespace, "name": image.name}
        params: Params = {
            **key,
            "body": image.body,
            "max_count": max_count,
            "now": image.created_at,
            "sandbox": image.sandbox,
        }
        _, added, _ = await self._database.transaction(
            [
                (self._sql["remove_image"], key),
                (self._sql["add_image"], params),
                (self._sql["add_image_chunks"], {**key, "chunks": encode(chunks)}),
            ]
        )
        return bool(added)

    async def find(self, namespace: str, name: str) -> StoredImage | None:
        rows = await self._database.read(self._sql["find_image"], {"namespace": namespace, "name": name})
        return next(iter(_images_from_rows(rows)), None)

    async def list_all(self, namespace: str) -> list[StoredImage]:
        return _images_from_rows(await self._database.read(self._sql["list_images"], {"namespace": namespace}))

    async def remove(self, namespace: str, name: str) -> bool:
        return bool(await self._database.write(self._sql["remove_image"], {"namespace": namespace, "name": name}))
