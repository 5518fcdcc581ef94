"""Finds the maps that earlier releases started, whose identities have another form of the image or the code."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from blixard.client.dependencies.stored_code import replace_code
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.image import Image
from blixard.domain.rules.batch import batch_id, batch_identity
from blixard.domain.spec import JobSpec, encode_spec, replace_image
from blixard.errors import NotFound

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.execution.bundling.archive import Bundle
    from blixard.protocol.jobs import BatchView

MAX_RECENT_MAPS = 20
_DATA_FILES = "the project's data files"


class FormerMap(msgspec.Struct, frozen=True):
    identity: str
    changed_at: float | None
    """When the files that the identity does not cover were last modified. None if there are no such files."""
    ignored: str = "uv's settings or the script's lock"
    """Describes those files."""


def list_former_maps(
    spec: JobSpec, bundle: Bundle | None, parts: Sequence[bytes], find_oldest: Callable[[JobSpec], FormerMap | None]
) -> list[FormerMap]:
    """Return the maps that releases 0.5 to 0.3 started for the same call. ``find_oldest`` finds the last. Blocks."""
    maps = []
    changed_at = None
    project = None if bundle is None else bundle.project
    if bundle is not None and project is not None and (project.former_digest or project.former_lock):
        with_private = replace_code(spec, project.former_digest or bundle.digest, project.former_lock)
        maps.append(FormerMap(batch_identity(DEFAULT_NAMESPACE, encode_spec(with_private), parts), None))
    if project is not None and (project.names or project.former_lock):
        spec = replace_code(spec, project.imported_digest, project.former_lock)
        changed_at = max((path.stat().st_mtime for path in project.data if path.exists()), default=None)
        identity = batch_identity(DEFAULT_NAMESPACE, encode_spec(spec), parts)
        maps.append(FormerMap(identity, changed_at, _DATA_FILES))
    if (oldest := find_oldest(spec)) is not None:
        if changed_at is not None and changed_at > (oldest.changed_at or 0):
            oldest = FormerMap(oldest.identity, changed_at, _DATA_FILES)
        maps.append(oldest)
    return maps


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


async def choose_former_map(client: AsyncClient, identity: str, maps: Sequence[FormerMap]) -> FormerMap | None:
    """Return the first of ``maps`` that exists, unless ``identity`` does or the files that it ignored have changed."""
    if not maps:
        return None
    recent = await client.batches(limit=MAX_RECENT_MAPS)
    if await _find_start_time(client, identity, recent) is not None:
        return None
    for former in maps:
        started_at = await _find_start_time(client, former.identity, recent)
        if started_at is not None:
            return former if (former.changed_at or 0) <= started_at else None
    return None


async def _find_start_time(client: AsyncClient, identity: str, recent: Sequence[BatchView]) -> float | None:
    with contextlib.suppress(NotFound):
        return (await client.batch(batch_id(identity, 1))).created_at.timestamp()
    # Retention removes the first generation of a map that is repeated.
    return next((batch.created_at.timestamp() for batch in recent if batch.identity == identity), None)
