"""Finds the maps that release 0.3 started, whose identities have another form of the image."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.image import Image
from blixard.domain.rules.batch import batch_id, batch_identity
from blixard.domain.spec import JobSpec, encode_spec, replace_image
from blixard.errors import NotFound

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient


class FormerMap(msgspec.Struct, frozen=True):
    identity: str
    changed_at: float | None
    """When the files that the identity does not cover were last modified. None if release 0.3 ignored nothing."""


def describe_former_map(spec: JobSpec, image: Image, former: Image | None, parts: Iterable[bytes]) -> FormerMap | None:
    """Return the map for which release 0.3 read ``former`` instead of ``image``, if it could. Blocks."""
    from blixard.client.dependencies.scan import scan_files  # Imported lazily: most maps have no image.
    from blixard.client.lock_files import export_image, has_uv_lock

    changed_at = None
    if not has_uv_lock(image):
        tables = scan_files(image).found.tables
        changed_at = max((path.stat().st_mtime for path in tables if path.suffix != ".py" and path.exists()), default=0)
    if former is not None and (former := former.with_absolute_paths()).local_files:
        if (exported := export_image(former)) is None:
            return None
        former = exported[0]
    return FormerMap(batch_identity(DEFAULT_NAMESPACE, encode_spec(replace_image(spec, former)), parts), changed_at)


async def choose_identity(client: AsyncClient, identity: str, former: FormerMap | None) -> str:
    """Return the former identity if only that map exists, and its dependency files have not changed since."""
    if former is not None:
        for each in (identity, former.identity):
            with contextlib.suppress(NotFound):
                batch = await client.batch(batch_id(each, 1))
                return each if (former.changed_at or 0) <= batch.created_at.timestamp() else identity
    return identity
