"""OCI manifests, and reading an image from an OCI layout or a ``docker save`` archive."""

from __future__ import annotations

import contextlib
import hashlib
import platform
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Annotated, TypeVar

import msgspec

from blixard.domain.network.registry import DIGEST
from blixard.domain.rules.limits import MIB
from blixard.errors import ImageBuildFailed
from blixard.execution.images.layers import ARCHIVE_ERRORS, decompress

MAX_DOCUMENT_BYTES = 4 * MIB
"""Maximum size of a manifest, index, configuration or token."""
MAX_LAYERS = 128
MAX_NESTED_INDEXES = 4
INDEX = "index.json"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
_NAME_ANNOTATIONS = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
_CPU_FLAGS = (
    "cx16 lahf_lm popcnt sse4_1 sse4_2 ssse3",
    "abm avx avx2 bmi1 bmi2 f16c fma movbe xsave",
    "avx512bw avx512cd avx512dq avx512f avx512vl",
)
"""The flags in /proc/cpuinfo that x86-64's levels 2, 3 and 4 add."""
T = TypeVar("T")


class ImagePlatform(msgspec.Struct, frozen=True):
    os: str = ""
    architecture: str = ""
    variant: str = ""

    def __str__(self) -> str:
        return f"{self.os}/{self.architecture}/{self.variant}".removesuffix("/")[:80]

    def runs_here(self, cpu_level: int) -> bool:
        is_supported = self.architecture != "amd64" or self.variant <= f"v{cpu_level}"
        return (self.os, self.architecture) == ("linux", ARCHITECTURE) and is_supported


THIS_PLATFORM = ImagePlatform("linux", ARCHITECTURE)


def find_cpu_level() -> int:
    """Return the processor's x86-64 level. Sandboxes cannot read it."""
    flags: set[str] = set()
    with contextlib.suppress(OSError):
        flags = set(Path("/proc/cpuinfo").read_text().split())
    return next((level for level, added in enumerate(_CPU_FLAGS, 1) if not flags.issuperset(added.split())), 4)


class BlobDescriptor(msgspec.Struct, frozen=True, omit_defaults=True):
    digest: Annotated[str, msgspec.Meta(pattern=rf"\A{DIGEST}\Z")]
    size: Annotated[int, msgspec.Meta(ge=0)]
    platform: ImagePlatform | None = None
    annotations: dict[str, str] | None = None

    @property
    def path(self) -> str:
        """The blob's relative path in a layout."""
        return f"blobs/{self.digest.replace(':', '/')}"

    def check(self, actual: str) -> None:
        """Raise ``ImageBuildFailed`` unless ``actual`` is the blob's SHA-256 in hexadecimal."""
        if self.digest != f"sha256:{actual}":
            raise ImageBuildFailed(f"the content of {self.digest} does not match its digest")


class OciManifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """An image manifest, which has ``config`` and ``layers``, or an index, which has ``manifests``."""

    config: BlobDescriptor | None = None
    layers: Annotated[tuple[BlobDescriptor, ...], msgspec.Meta(max_length=MAX_LAYERS)] = ()
    manifests: tuple[BlobDescriptor, ...] = ()

    def select_platform(self, cpu_level: int) -> BlobDescriptor:
        """Return the entry of an index that suits this machine. The lowest variant is the same on all workers."""
        if suitable := [entry for entry in self.manifests if (entry.platform or THIS_PLATFORM).runs_here(cpu_level)]:
            return min(suitable, key=lambda entry: (entry.platform is None, (entry.platform or THIS_PLATFORM).variant))
        others = ", ".join(sorted({str(entry.platform) for entry in self.manifests})[:20]) or "no platform"
        raise ImageBuildFailed(f"the image is for {others}, but this worker is {THIS_PLATFORM}")


class _ContainerSettings(msgspec.Struct, frozen=True):
    variables: tuple[str, ...] | None = msgspec.field(name="Env", default=None)
    entry_point: tuple[str, ...] | str | None = msgspec.field(name="Entrypoint", default=None)


class _RootFileSystem(msgspec.Struct, frozen=True):
    diff_ids: tuple[str, ...] | None = None
    """The digests of the uncompressed layers."""


class ImageConfig(ImagePlatform, frozen=True):
    config: _ContainerSettings | None = None
    rootfs: _RootFileSystem | None = None

    @property
    def environment(self) -> dict[str, str]:
        entries = (self.config and self.config.variables) or ()
        pairs = (entry.partition("=") for entry in entries if "\0" not in entry)
        return {name: value for name, equals, value in pairs if name and equals}

    @property
    def entry_point(self) -> str:
        command = (self.config and self.config.entry_point) or ""
        return command if isinstance(command, str) else " ".join(command)


class _SavedImage(msgspec.Struct, frozen=True, rename="pascal"):
    """An entry in the manifest.json of ``docker save``."""

    config: str
    layers: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_LAYERS)]
    repo_tags: tuple[str, ...] | None = None


def decode_document(data: bytes, kind: type[T], name: str) -> T:
    if len(data) > MAX_DOCUMENT_BYTES:
        raise ImageBuildFailed(f"{name} is larger than {MAX_DOCUMENT_BYTES // MIB} MiB")
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ImageBuildFailed(f"{name} is invalid: {error}") from None


def read_config(data: bytes) -> ImageConfig:
    """Decode an image's configuration. Raises ``ImageBuildFailed`` if it is for another platform."""
    found = decode_document(data, ImageConfig, "the image's configuration")
    if ImagePlatform(found.os, found.architecture) != THIS_PLATFORM:
        raise ImageBuildFailed(f"the image is for {found}, but this worker is {THIS_PLATFORM}")
    return found


class LayoutReader:
    """Reads one image from a directory or tar archive. It follows symlinks, so use it only in a sandbox."""

    def __init__(self, path: str, tag: str | None, cpu_level: int, resources: contextlib.ExitStack) -> None:
        self._cpu_level = cpu_level
        self._path = Path(path)
        self._archive: tarfile.TarFile | None = None
        if not self._path.is_dir():
            file = decompress(resources.enter_context(self._path.open("rb")))
            try:
                self._archive = resources.enter_context(tarfile.open(fileobj=file))  # noqa: SIM115 -- closed by the stack
            except ARCHIVE_ERRORS:
                raise ImageBuildFailed("the file is not a tar archive; create it with `docker save`") from None
        # Newer archives have both files, but their index can list platforms that were not saved.
        is_saved = self._archive is not None and "manifest.json" in self._archive.getnames()
        config, self._layers = self._find_in_docker_manifest(tag) if is_saved else self._find_in_oci_index(tag)
        data = self._read(config)
        if isinstance(config, str) and (named := re.search(r"([0-9a-f]{64})(\.json)?$", config)):
            BlobDescriptor(f"sha256:{named[1]}", 0).check(hashlib.sha256(data).hexdigest())
        self.config = read_config(data)

    def open_layers(self) -> Iterator[IO[bytes]]:
        """Yield the verified layers. ``docker save`` records only the digests of their uncompressed content."""
        diff_ids = iter((self.config.rootfs and self.config.rootfs.diff_ids) or ())
        for layer in self._layers:
            with self._open(layer) as file:
                if isinstance(layer, str) and (diff_id := next(diff_ids, None)):
                    actual = ""
                    with contextlib.suppress(*ARCHIVE_ERRORS):
                        actual = _hash_file(decompress(file))
                    BlobDescriptor(diff_id[:80], 0).check(actual)
                    file.seek(0)
                yield file

    def _find_in_docker_manifest(self, tag: str | None) -> tuple[str, tuple[str | BlobDescriptor, ...]]:
        images = decode_document(self._read("manifest.json"), list[_SavedImage], "manifest.json")
        names = [image.repo_tags or (Path(image.config).name.removeprefix("sha256:")[:12],) for image in images]
        image = images[_find_tagged(names, tag)[0]]
        return image.config, image.layers

    def _find_in_oci_index(self, tag: str | None) -> tuple[str | BlobDescriptor, tuple[str | BlobDescriptor, ...]]:
        entries = decode_document(self._read(INDEX), OciManifest, INDEX).manifests
        annotations = [entry.annotations or {} for entry in entries]
        names = [tuple(own[key] for key in _NAME_ANNOTATIONS if key in own) for own in annotations]
        manifest = OciManifest(manifests=tuple(entries[number] for number in _find_tagged(names, tag)))
        for _ in range(MAX_NESTED_INDEXES):
            manifest = decode_document(
                self._read(manifest.select_platform(self._cpu_level)), OciManifest, "the manifest"
            )
            if manifest.config is not None:
                return manifest.config, manifest.layers
        raise ImageBuildFailed(f"more than {MAX_NESTED_INDEXES} indexes are nested")

    def _read(self, entry: str | BlobDescriptor) -> bytes:
        with self._open(entry) as file:
            return file.read(MAX_DOCUMENT_BYTES + 1)

    @contextlib.contextmanager
    def _open(self, entry: str | BlobDescriptor) -> Iterator[IO[bytes]]:
        """Open a file by its name, or a blob after verifying its digest."""
        name = entry if isinstance(entry, str) else entry.path
        try:
            file = (self._path / name).open("rb") if self._archive is None else self._archive.extractfile(name)
        except KeyError, FileNotFoundError, IsADirectoryError:
            file = None
        if file is None:
            raise ImageBuildFailed(
                f"this is not a complete OCI layout or `docker save` archive: {name[:200]} is missing"
            )
        with file:
            if isinstance(entry, BlobDescriptor):
                entry.check(_hash_file(file))
                file.seek(0)
            yield file


def _hash_file(file: IO[bytes]) -> str:
    digest = hashlib.sha256()
    while chunk := file.read(MIB):
        digest.update(chunk)
    return digest.hexdigest()


def _find_tagged(names: list[tuple[str, ...]], wanted: str | None) -> list[int]:
    """Return the positions of the wanted image. Entries with the same names are the platforms of one image."""
    found = [number for number, own in enumerate(names) if wanted is None or wanted in own] or [
        number for number, own in enumerate(names) if any(_matches(name, wanted or "") for name in own)
    ]
    if len({names[number] for number in found}) != 1:
        known = ", ".join(sorted({name[:200] for own in names for name in own})[:20]) or "none"
        problem = f"no image has the tag {wanted}" if wanted and not found else "choose one image with PATH:TAG"
        raise ImageBuildFailed(f"{problem} (tags: {known})")
    return found


def _matches(name: str, wanted: str) -> bool:
    """Return whether ``wanted`` abbreviates a name, as ``web:1``, ``web`` and ``1`` do ``example.com/web:1``."""
    repository, _, tag = name.rpartition(":")
    return wanted == tag or any(f"/{each}".endswith(f"/{wanted}") for each in (name, repository))
