"""Download an image from an OCI registry into an OCI layout. Layers are stored as they are, without being parsed."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Callable, Sequence
from http import HTTPStatus
from pathlib import Path

import msgspec

from blixard.domain.network.host import Host
from blixard.domain.network.registry import DIGEST, RegistryImage
from blixard.domain.rules.limits import MIB
from blixard.errors import ImageBuildFailed
from blixard.execution.images.layout import (
    INDEX,
    MAX_DOCUMENT_BYTES,
    MAX_NESTED_INDEXES,
    BlobDescriptor,
    OciManifest,
    decode_document,
    find_cpu_level,
    read_config,
)
from blixard.execution.images.registry_session import CONNECTION_ERRORS, RegistrySession, read_document

PARALLEL_DOWNLOADS = 3
MAX_RESUMES = 5
"""How often one pull resumes a layer. After that, the job's next attempt does."""
MANIFEST_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_ACCEPT = {"Accept": ", ".join(MANIFEST_TYPES)}


async def pull(
    image: RegistryImage,
    layout: Path,
    *,
    login: tuple[str, str] | None,
    hosts: Sequence[Host],
    max_bytes: int,
    report: Callable[[str], None],
) -> str:
    """Make ``layout`` the image for this machine, reusing the blobs that it has, and return the digest that pins it.

    Private addresses are refused, also for redirects and token services, unless the reference or ``hosts`` names them.
    Raises ``ImageBuildFailed``, or ``ImageUnavailable`` if a later attempt might succeed.
    """
    session = RegistrySession(image, login, hosts)
    async with session.connect():
        return await _Download(session, layout).pull(image.version, max_bytes, report)


class _Download:
    def __init__(self, session: RegistrySession, layout: Path) -> None:
        self._session = session
        self._layout = layout
        self._downloads = asyncio.Semaphore(PARALLEL_DOWNLOADS)

    async def pull(self, version: str, max_bytes: int, report: Callable[[str], None]) -> str:
        digest, data = await self._fetch_top_manifest(version)
        entry, manifest = BlobDescriptor(digest, len(data)), decode_document(data, OciManifest, "the manifest")
        for _ in range(MAX_NESTED_INDEXES):
            if manifest.config is not None:
                break
            entry = manifest.select_platform(find_cpu_level())
            manifest = decode_document(await self._load_document("manifests", entry), OciManifest, "the manifest")
        if manifest.config is None:
            raise ImageBuildFailed(f"more than {MAX_NESTED_INDEXES} indexes are nested")
        read_config(await self._load_document("blobs", manifest.config))  # checks the platform
        layers = {layer.digest: layer for layer in manifest.layers}.values()
        if sum(layer.size for layer in layers) > max_bytes:
            raise ImageBuildFailed(f"the image is larger than {max_bytes // MIB} MiB (images.max_size)")
        missing = [layer for layer in layers if not await asyncio.to_thread(self._is_stored, layer)]
        report(f"downloading {sum(layer.size - self._get_offset(layer) for layer in missing) / MIB:.0f} MiB")
        try:
            async with asyncio.TaskGroup() as group:
                for layer in missing:
                    group.create_task(self._download(layer))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        index = OciManifest(manifests=(BlobDescriptor(entry.digest, entry.size),))
        (self._layout / INDEX).write_bytes(msgspec.json.encode(index))
        return digest

    async def _fetch_top_manifest(self, version: str) -> tuple[str, bytes]:
        """Return a manifest and its digest. The registry must grant access to it, even if it is stored."""
        blobs = self._layout / "blobs/sha256"
        if blobs.exists():  # Docker Hub does not count a HEAD request as a pull.
            async with await self._session.request("HEAD", f"manifests/{version}", _ACCEPT) as response:
                digest = version if ":" in version else response.headers.get("Docker-Content-Digest", "")
            if response.status == HTTPStatus.OK and re.fullmatch(DIGEST, digest):
                return digest, await self._load_document("manifests", BlobDescriptor(digest, 0))
        blobs.mkdir(parents=True, exist_ok=True)
        return await self._fetch_document("manifests", version)

    async def _load_document(self, kind: str, entry: BlobDescriptor) -> bytes:
        if await asyncio.to_thread(self._is_stored, entry):
            with (self._layout / entry.path).open("rb") as file:
                return file.read(MAX_DOCUMENT_BYTES + 1)
        return (await self._fetch_document(kind, entry.digest))[1]

    async def _fetch_document(self, kind: str, version: str) -> tuple[str, bytes]:
        """Store and return a manifest or configuration, verifying it if ``version`` is a digest."""
        async with self._session.get(f"{kind}/{version}", _ACCEPT) as response:
            data = await read_document(response)
        digest = hashlib.sha256(data).hexdigest()
        entry = BlobDescriptor(version if ":" in version else f"sha256:{digest}", len(data))
        entry.check(digest)
        (self._layout / entry.path).write_bytes(data)
        return entry.digest, data

    def _is_stored(self, blob: BlobDescriptor) -> bool:
        """Return whether a blob is complete and intact, and mark it as used. Blocks."""
        if not (path := self._layout / blob.path).exists():
            return False
        path.touch()
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == path.name

    def _get_offset(self, layer: BlobDescriptor) -> int:
        """Return where the download of an incomplete or damaged layer continues."""
        path = self._layout / layer.path
        return size if path.exists() and (size := path.stat().st_size) < layer.size else 0

    async def _download(self, layer: BlobDescriptor) -> None:
        """Store a layer. ``LayoutReader`` verifies its digest before it is unpacked."""
        async with self._downloads:
            for remaining in range(MAX_RESUMES, -1, -1):
                offset = self._get_offset(layer)
                try:
                    await self._download_from(layer, offset)
                except CONNECTION_ERRORS:
                    if not remaining or self._get_offset(layer) <= offset:
                        raise
                else:
                    # A crash may have damaged the part that was kept. The next iteration then starts over.
                    if not offset or await asyncio.to_thread(self._is_stored, layer):
                        return

    async def _download_from(self, layer: BlobDescriptor, offset: int) -> None:
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        async with self._session.get(f"blobs/{layer.digest}", headers) as response:
            is_resumed = offset and response.headers.get("Content-Range", "").startswith(f"bytes {offset}-")
            with (self._layout / layer.path).open("ab" if is_resumed else "wb") as file:
                async for chunk in response.content.iter_any():
                    if file.tell() + len(chunk) > layer.size:
                        raise ImageBuildFailed(f"the layer {layer.digest} exceeds the size declared in its manifest")
                    file.write(chunk)
