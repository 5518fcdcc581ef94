"""The local store of guest images, addressed by digest or by name."""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import shutil
import sys
import threading
from collections.abc import Collection, Iterator
from pathlib import Path

import msgspec

from blixard.errors import ImageNotFound
from blixard.execution.backends.findings import ProbeCache
from blixard.execution.vm.image.guest_image import GuestImage
from blixard.execution.vm.image.manifest import CorruptImage, ImageManifest, check_files, read_manifest, seal, sync
from blixard.execution.vm.image.spec import ImageSpec, check_name, hash_inputs, is_digest
from blixard.execution.vm.image.tools import BuildStopped

if sys.platform != "win32":  # Clients import this module, but take no locks.
    import fcntl

NAMES, PARTS, LOCK = "names.json", "parts", ".lock"
UNFINISHED, DAMAGED = ".building-", ".damaged-"
_POLL_INTERVAL = 0.2


class ImageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """An entry in the image list. ``damage`` describes any corruption and is empty for an intact image."""

    digest: str
    names: tuple[str, ...] = ()
    created: str = ""
    size_bytes: int = 0
    spec: ImageSpec | None = None
    contents: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    damage: str = ""
    kind: str = "vm"
    """``vm``, or for an image of sandboxes, ``named`` or ``cached``."""


class PruneResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of ``prune``: the removed digests and names, and the number of bytes freed."""

    images: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    freed_bytes: int = 0


class ImageStore:
    """The images in ``directory`` (``<vm.directory>/images``), which is created on first write. Thread-safe.

    Images are published atomically. A build interrupted by a crash or a full disk is never visible, and the next build
    or ``prune`` removes it. The store never uses the network.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.findings = ProbeCache(directory)

    def find(self, wanted: str) -> GuestImage:
        """Return the image with this name or digest, after verifying its checksums.

        Files are hashed again only after they change or the host reboots. A corrupt image is removed. Raises
        ``ImageNotFound`` if the image is missing or corrupt, and ``Unavailable`` if its files cannot be read.
        """
        digest = self.names().get(wanted, wanted)
        if not is_digest(digest):
            raise ImageNotFound(wanted)
        try:
            manifest = self._check(self.directory / digest)
        except CorruptImage as damage:
            raise ImageNotFound(wanted, reason=self._discard(self.directory / digest, damage)) from damage
        return GuestImage(name=wanted, digest=digest, directory=self.directory / digest, suite=manifest.spec.suite)

    def find_part(self, key: str) -> bool:
        """Return whether a shared part exists and is intact. A corrupt part is removed, as in ``find``."""
        try:
            self._check(self.part_directory(key))
        except CorruptImage as damage:
            self._discard(self.part_directory(key), damage)
            return False
        return True

    def manifest(self, digest: str) -> ImageManifest | None:
        """Return an image's manifest, or None if it is missing or corrupt. The other files are not verified."""
        try:
            return read_manifest(self.directory / digest)
        except CorruptImage:
            return None

    def names(self) -> dict[str, str]:
        """Return the mapping of names to digests. If its file is corrupt, derive it from the manifests."""
        try:
            return msgspec.json.decode((self.directory / NAMES).read_bytes(), type=dict[str, str])
        except FileNotFoundError:
            return {}
        except msgspec.MsgspecError, UnicodeDecodeError:
            found = sorted(self._list_manifests(), key=lambda manifest: manifest.created)
            return {manifest.spec.name: manifest.digest for manifest in found}

    def records(self) -> tuple[ImageRecord, ...]:
        """Verify and list all images, newest first. Corrupt ones are reported but not removed."""
        names = self.names()
        records = (
            self._record(digest, tuple(sorted(n for n, d in names.items() if d == digest)))
            for digest in self._list_digests()
        )
        return tuple(sorted(records, key=lambda record: (record.created, record.digest), reverse=True))

    def add_name(self, name: str, digest: str) -> None:
        """Point ``name`` at this image. The caller must hold ``lock``."""
        self._write_names({**self.names(), check_name(name): digest})

    def publish(self, staging: Path, manifest: ImageManifest, target: Path) -> None:
        """Durably move a directory from ``staging_directory`` to its final path. The caller must hold ``lock``."""
        target.parent.mkdir(parents=True, exist_ok=True)
        if target.exists():
            shutil.rmtree(target)  # The existing copy must be corrupt, or it would not have been rebuilt.
        seal(staging, manifest, target)

    def part_contents(self, key: str) -> dict[str, tuple[str, ...]]:
        """Return the package lists of a part that ``find_part`` has found. Raises ``CorruptImage``."""
        return read_manifest(self.part_directory(key)).contents

    def part_directory(self, key: str) -> Path:
        return self.directory / PARTS / key

    def prune(self, forget: Collection[str] = (), *, keep: Collection[str] = ()) -> PruneResult:
        """Remove unnamed images, unused parts and the leftovers of interrupted builds.

        ``forget`` lists names to remove first; ``keep`` lists digests that are still in use. Running VMs are
        unaffected, since they hold their files open. Waits for any running build. Raises ``ImageNotFound`` for an
        unknown name.
        """
        if not self.directory.is_dir():
            if forget:
                raise ImageNotFound(next(iter(forget)))
            return PruneResult()
        with self.lock(threading.Event()):
            names = self.names()
            for name in forget:
                if names.pop(name, None) is None:
                    raise ImageNotFound(name)
            if forget:
                self._write_names(names)
            before = _disk_usage(self.directory)
            gone = tuple(digest for digest in self._list_digests() if digest not in {*names.values(), *keep})
            for digest in gone:
                self._remove(self.directory / digest)
            self._remove_unused_parts()
            self.remove_leftovers()
            return PruneResult(
                images=gone, names=tuple(forget), freed_bytes=max(0, before - _disk_usage(self.directory))
            )

    @contextlib.contextmanager
    def lock(self, stop: threading.Event) -> Iterator[None]:
        """Hold the cross-process lock for building and pruning. Raises ``BuildStopped`` if stopped while waiting."""
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / LOCK).open("wb") as file:
            while not _try_lock(file.fileno()):
                if stop.wait(_POLL_INTERVAL):
                    raise BuildStopped("the build was stopped while waiting for another build")
            yield

    @contextlib.contextmanager
    def staging_directory(self) -> Iterator[Path]:
        """Provide a staging directory, which is removed unless it is published. The caller must hold ``lock``."""
        staging = self.directory / f"{UNFINISHED}{os.urandom(8).hex()}"
        staging.mkdir()
        try:
            yield staging
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    def remove_leftovers(self) -> None:
        """Remove the leftovers of interrupted builds and corrupt images. The caller must hold ``lock``."""
        for pattern in (UNFINISHED, DAMAGED):
            for path in self.directory.glob(f"{pattern}*"):
                self._remove(path)

    def _check(self, directory: Path) -> ImageManifest:
        manifest = read_manifest(directory)
        if hash_inputs(manifest.inputs) != manifest.digest:
            raise CorruptImage("the manifest does not match its digest")
        check_files(directory, manifest, self.findings)
        return manifest

    def _discard(self, directory: Path, damage: CorruptImage) -> str:
        """Remove a corrupt directory and return an explanation, or "" if it did not exist."""
        hidden = self.directory / f"{DAMAGED}{os.urandom(8).hex()}"
        try:
            directory.rename(hidden)
        except FileNotFoundError:
            return ""
        shutil.rmtree(hidden)
        return f"the image was corrupt ({damage}) and has been removed"

    def _record(self, digest: str, names: tuple[str, ...]) -> ImageRecord:
        directory = self.directory / digest
        try:
            manifest = self._check(directory)
        except CorruptImage as damage:
            return ImageRecord(digest=digest, names=names, damage=str(damage), size_bytes=_disk_usage(directory))
        return ImageRecord(
            digest=digest,
            names=names,
            created=manifest.created,
            size_bytes=sum(record.size for record in manifest.files.values()),
            spec=manifest.spec,
            contents=manifest.contents,
        )

    def _list_digests(self) -> list[str]:
        if not self.directory.is_dir():
            return []
        return sorted(path.name for path in self.directory.iterdir() if is_digest(path.name) and path.is_dir())

    def _list_manifests(self) -> list[ImageManifest]:
        return [manifest for digest in self._list_digests() if (manifest := self.manifest(digest))]

    def _write_names(self, names: dict[str, str]) -> None:
        fresh = self.directory / f"{UNFINISHED}{NAMES}"
        fresh.write_bytes(msgspec.json.encode(names, order="sorted"))
        sync(fresh)
        fresh.rename(self.directory / NAMES)
        sync(self.directory)

    def _remove_unused_parts(self) -> None:
        used = {key for manifest in self._list_manifests() for key in manifest.inputs.values()}
        for path in (self.directory / PARTS).glob("*"):
            if is_digest(path.name) and path.name not in used:
                self._remove(path)

    def _remove(self, path: Path) -> None:
        """Remove a file or directory, renaming it first so that no process sees it partially deleted."""
        hidden = self.directory / f"{DAMAGED}{os.urandom(8).hex()}"
        path.rename(hidden)
        if hidden.is_dir():
            shutil.rmtree(hidden)
        else:
            hidden.unlink()


def now() -> str:
    return dt.datetime.now(dt.UTC).isoformat(timespec="microseconds")


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _disk_usage(directory: Path) -> int:
    """Return the disk usage of a tree in bytes, counting hard links once."""
    files = (path.lstat() for path in directory.rglob("*"))
    return sum({found.st_ino: found.st_blocks * 512 for found in files}.values())
