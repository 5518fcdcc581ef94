"""Recognizes stored jobs, schedules and triggers that differ from a new request only in a project's other files.

Those are the files of its packages that the job neither imports nor includes. The client repeats the request with the
stored code, so the server still compares everything else, and may be of any release.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Protocol, TypeVar

import msgspec

from blixard.domain.payload import ELSEWHERE, CommandPayload, WasmPayload
from blixard.domain.spec import JobSpec, replace_image
from blixard.errors import BlobNotFound, Conflict, Forbidden, NotFound

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.execution.bundling.archive import Bundle

T = TypeVar("T")
MAX_NAMED_FILES = 5


class HasSpec(Protocol):
    @property
    def spec(self) -> JobSpec: ...


class StoredCode(msgspec.Struct, frozen=True):
    """The requested spec with other code. ``difference`` is a clause that describes it, if users need to know."""

    spec: JobSpec
    difference: str | None = None


async def store_or_keep(
    client: AsyncClient,
    spec: JobSpec,
    bundle: Bundle | None,
    store: Callable[[JobSpec], Awaitable[T]],
    read_stored: Callable[[], Awaitable[HasSpec]] | None = None,
) -> tuple[T, str | None]:
    """Call the idempotent ``store``, and after a ``Conflict`` again with equivalent code.

    Without ``read_stored``, only code that an earlier release made from the same files is equivalent.
    Returns its result and ``StoredCode.difference``.
    """
    try:
        return await store(spec), None
    except Conflict:
        for code in await list_equivalents(client, spec, bundle, read_stored):
            with contextlib.suppress(Conflict, BlobNotFound):
                return await store(code.spec), code.difference
        raise


async def list_equivalents(
    client: AsyncClient, spec: JobSpec, bundle: Bundle | None, read_stored: Callable[[], Awaitable[HasSpec]] | None
) -> list[StoredCode]:
    """Return the versions of a spec to try after it has conflicted with a stored one."""
    if bundle is None or bundle.project is None:
        return []
    former = list_former_code(spec, bundle)
    if read_stored is None:
        return former
    try:
        stored = await read_stored()
        candidate = adopt_code(spec, bundle, stored.spec)
        if known := [code for code in former if code.spec == candidate]:
            return known
        difference = await describe_changes(client, bundle, candidate)
    except Forbidden:  # The token may only submit.
        return former
    except NotFound:
        return []
    return [] if difference is None else [StoredCode(candidate, difference)]


def list_former_code(spec: JobSpec, bundle: Bundle) -> list[StoredCode]:
    """Return the other specs that releases 0.5 and 0.4 created from the same files, in that order."""
    project = bundle.project
    if project is None:
        return []
    former = []
    if project.former_digest or project.former_lock:
        with_private = replace_code(spec, project.former_digest or _get_digest(spec), project.former_lock)
        former.append(StoredCode(with_private, "it contains private files that are no longer uploaded"))
    if project.names and not isinstance(spec.payload, CommandPayload):
        former.append(StoredCode(replace_code(spec, project.imported_digest, project.former_lock)))
    return former


def adopt_code(spec: JobSpec, bundle: Bundle, stored: JobSpec) -> JobSpec:
    """Return ``spec`` with the stored bundle, and with the stored lock if that was made from the same files."""
    former_lock = None if bundle.project is None else bundle.project.former_lock
    has_former_lock = stored.image is not None and stored.image.lock == former_lock
    return replace_code(spec, _get_digest(stored) or _get_digest(spec), former_lock if has_former_lock else None)


def replace_code(spec: JobSpec, digest: str | None, lock: str | None) -> JobSpec:
    if lock is not None and spec.image is not None:
        spec = replace_image(spec, msgspec.structs.replace(spec.image, lock=lock))
    return msgspec.structs.replace(spec, payload=msgspec.structs.replace(spec.payload, bundle=digest))


async def describe_changes(client: AsyncClient, bundle: Bundle, stored: JobSpec) -> str | None:
    """Name the files that differ from the stored bundle, or return None unless all are a project's other files."""
    from blixard.execution.bundling.archive import read_files  # Imported lazily: commands do not need it.

    digest = _get_digest(stored)
    # A command may use any file.
    if (
        digest is None
        or digest == bundle.digest
        or bundle.project is None
        or isinstance(stored.payload, CommandPayload)
    ):
        return None
    old = read_files(await client.get_blob(digest))
    new = read_files(bundle.archive)
    changed = {name for name in old.keys() | new.keys() if old.get(name) != new.get(name)}
    top_names = {name.partition("/")[0] for name in changed}
    if not changed or not changed.isdisjoint(bundle.imported_files) or not top_names <= bundle.project.top_names:
        return None
    names = sorted({name.removeprefix(f"{ELSEWHERE}/") for name in changed})
    return f"it differs in {format_names(names)}, which the job does not import"


def format_names(names: Sequence[str]) -> str:
    listed = ", ".join(names[:MAX_NAMED_FILES])
    return f"{listed} and {len(names) - MAX_NAMED_FILES:,} more" if len(names) > MAX_NAMED_FILES else listed


def _get_digest(spec: JobSpec) -> str | None:
    return None if isinstance(spec.payload, WasmPayload) else spec.payload.bundle
