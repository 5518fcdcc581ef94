"""Checkpoints: a stopped sandbox's working copy as a manifest of files, stored in compressed chunks.

Nothing runs in the sandbox meanwhile, so its files cannot change. Symlinks are stored and never followed.
"""

# Paths are bytes, because names need not be valid UTF-8, and pathlib would normalize link targets.
# ruff: noqa: PTH101, PTH102, PTH115, PTH118, PTH123, PTH208, PTH211

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import hmac
import os
import stat
import sys
import zlib
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal

import msgspec

from blixard.domain.rules.limits import KIB, MIB
from blixard.domain.text.quantities import format_size
from blixard.domain.values.dependency_files import MAX_DEPENDENCY_BYTES
from blixard.errors import BlobNotFound, LimitExceeded, StoreUnavailable, Unavailable
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID
from blixard.filesystem import sync_file_system, translate_os_errors
from blixard.sandboxes.records import LINKS, LOCK, RECORD, SOCKET_DIR, TEMP_SUFFIX, VM, WRITABLE

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

CHUNK_BYTES = MIB
BLOCK_BYTES = 4 * KIB
SMALL_BYTES = 128 * KIB
"""Smaller pieces share a chunk."""
FILES_PER_PACK = 256
"""On average, one name in this many ends a shared chunk, so a changed file does not shift all later ones."""
MAX_CHUNKS = 131_072
MAX_MANIFEST_CHUNKS = 128
"""Enough for about a million files."""
PARALLEL_CHUNKS = 8
NONCE_BYTES = 12
_LOCAL = frozenset(map(os.fsencode, (RECORD, Path(RECORD).stem + TEMP_SUFFIX, SOCKET_DIR, *LINKS)))
"""Top-level names that each host creates for itself."""
_INSIDE = tuple(f"{name}/".encode() for name in WRITABLE)
_ZEROS = bytes(CHUNK_BYTES)


class Entry(msgspec.Struct, array_like=True):
    path: bytes
    kind: Literal["directory", "file", "symlink", "hardlink", "fifo"]
    mode: int = 0o600
    mtime_ns: int = 0
    size: int = 0
    target: bytes = b""
    attributes: list[tuple[bytes, bytes]] = []


class Chunk(msgspec.Struct, array_like=True):
    """``parts`` divides the content: each is an entry's index, an offset in that file, and a length."""

    parts: list[tuple[int, int, int]]
    content_hash: bytes = b""
    digest: str = ""


class Manifest(msgspec.Struct):
    entries: list[Entry] = []
    """A directory comes before its contents."""
    chunks: list[Chunk] = []


class Untrusted(msgspec.Struct, frozen=True):
    """Restricts a checkpoint to the files that the sandbox's own programs could have written."""

    in_vm: bool
    disk: int
    lock: str | None = None
    """The digest of the image's lock."""

    def select(self, entry: Entry) -> Entry | None:
        name = os.fsdecode(entry.path)
        if name == LOCK and entry.kind == "file":
            return Entry(entry.path, "file", size=min(entry.size, MAX_DEPENDENCY_BYTES))
        if not self.in_vm:
            return entry if entry.path.startswith(_INSIDE) or (name in WRITABLE and entry.kind == "directory") else None
        from blixard.execution.backends.microvm.persistent import STATE_DISK  # Imported lazily: few hosts run VMs.
        from blixard.execution.vm.hypervisor.saved import MANIFEST

        if (name, entry.kind) == (VM, "directory"):
            return Entry(entry.path, "directory", 0o700)
        if (name, entry.kind) == (f"{VM}/{STATE_DISK}", "file"):  # Only the guest parses it.
            self.check_size(entry.size)
            return Entry(entry.path, "file", size=entry.size)
        # An empty manifest lets the first run report that there was memory.
        return Entry(entry.path, "file") if name == f"{VM}/{MANIFEST}" else None

    def check_size(self, size: int) -> None:
        if size > self.disk:
            raise LimitExceeded(
                f"the sandbox exceeds this worker's disk limit of {format_size(self.disk)}",
                hint="increase sandbox.disk",
            )

    def drop_forged_lock(self, path: Path) -> None:
        if path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() != self.lock:
            path.unlink()


class Checkpoints:
    """Saves and restores one sandbox. ``put`` stores a blob and returns its digest. ``key`` encrypts the chunks."""

    def __init__(
        self, put: Callable[[bytes], Awaitable[str]], get: Callable[[str], Awaitable[bytes]], key: bytes | None
    ) -> None:
        self._put = put
        self._get = get
        self._key = key

    async def save(self, directory: Path, previous: Sequence[str] = ()) -> tuple[list[str], list[str]]:
        """Upload what the manifest ``previous`` lacks. Return the new manifest's blobs, and all blobs that it needs."""
        known: dict[bytes, str] = {}
        with contextlib.suppress(Unavailable):  # If it is corrupt, everything is uploaded again.
            known = {chunk.content_hash: chunk.digest for chunk in (await self._load(previous)).chunks}
        manifest = Manifest()
        chunks = _read_tree(os.fsencode(directory), manifest.entries)

        async def upload() -> None:
            while (found := await loop.run_in_executor(thread, next, chunks, None)) is not None:
                chunk, content = found
                manifest.chunks.append(chunk)
                _check_count(len(manifest.chunks), MAX_CHUNKS)
                chunk.digest = known.get(chunk.content_hash) or await self._upload(content)

        loop = asyncio.get_running_loop()
        with translate_os_errors(directory, "the files"), contextlib.closing(chunks), ThreadPoolExecutor(1) as thread:
            await _in_parallel(upload)
        encoded = msgspec.msgpack.encode(manifest)
        starts = range(0, len(encoded), CHUNK_BYTES)
        _check_count(len(starts), MAX_MANIFEST_CHUNKS)
        own = [await self._upload(encoded[at : at + CHUNK_BYTES]) for at in starts]
        return own, sorted({*own, *(chunk.digest for chunk in manifest.chunks)})

    async def restore(self, directory: Path, digests: Sequence[str], untrusted: Untrusted | None = None) -> None:
        """Durably create ``directory`` from a manifest. Raise ``Unavailable`` if a chunk is missing or corrupt."""
        manifest, root = await self._load(digests), os.fsencode(directory)
        selected = manifest.entries if untrusted is None else map(untrusted.select, manifest.entries)
        entries = {index: entry for index, entry in enumerate(selected) if entry is not None}
        chunks = (chunk for chunk in manifest.chunks if any(part[0] in entries for part in chunk.parts))
        loop, written = asyncio.get_running_loop(), 0

        async def download() -> None:
            nonlocal written
            for chunk in chunks:
                content = await self._download(chunk.digest)
                size = await loop.run_in_executor(thread, _write_chunk, root, entries, chunk, content)
                written += size
                if untrusted is not None:
                    untrusted.check_size(written // 2)  # Programs can overshoot the limit between two checks.

        with translate_os_errors(directory, "the files"), ThreadPoolExecutor(1) as thread:
            await loop.run_in_executor(thread, _create_entries, root, list(entries.values()))
            await _in_parallel(download)
            await loop.run_in_executor(thread, _finish_entries, root, list(entries.values()))
            if untrusted is not None:
                untrusted.drop_forged_lock(directory / LOCK)

    async def _load(self, digests: Sequence[str]) -> Manifest:
        encoded = b"".join([await self._download(digest) for digest in digests[:MAX_MANIFEST_CHUNKS]])
        try:
            manifest = msgspec.msgpack.decode(encoded, type=Manifest) if digests else Manifest()
            await asyncio.to_thread(_check_manifest, manifest)
        except (ValueError, msgspec.DecodeError) as error:
            raise _corrupt_error(digests[0], error) from error
        return manifest

    async def _upload(self, content: bytes) -> str:
        return await self._put(await asyncio.to_thread(self._encode, content))

    async def _download(self, digest: str) -> bytes:
        try:
            return await asyncio.to_thread(self._decode, digest, await self._get(digest))
        except (BlobNotFound, StoreUnavailable, ValueError, zstd.ZstdError) as error:
            raise _corrupt_error(digest, error) from error

    def _encode(self, content: bytes) -> bytes:
        packed = zstd.compress(content, 1)
        if self._key is None:
            return packed
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        # A nonce derived from the content lets a repeated upload produce the same blob.
        nonce = hmac.digest(self._key[32:], packed, "sha256")[:NONCE_BYTES]
        return nonce + AESGCM(self._key[:32]).encrypt(nonce, packed, None)

    def _decode(self, digest: str, blob: bytes) -> bytes:
        if hashlib.sha256(blob).hexdigest() != digest:
            raise ValueError("its content does not match its digest")
        if self._key is not None:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM

            try:
                blob = AESGCM(self._key[:32]).decrypt(blob[:NONCE_BYTES], blob[NONCE_BYTES:], None)
            except InvalidTag:
                raise ValueError("it cannot be decrypted") from None
        return zstd.ZstdDecompressor().decompress(blob, CHUNK_BYTES)


async def _in_parallel(work: Callable[[], Awaitable[None]]) -> None:
    tasks = [asyncio.ensure_future(work()) for _ in range(PARALLEL_CHUNKS)]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _check_count(count: int, limit: int) -> None:
    if count > limit:
        raise LimitExceeded("the sandbox has too many files for a checkpoint", hint="remove files, and pause it again")


def _corrupt_error(digest: str, error: Exception) -> Unavailable:
    return Unavailable(
        f"chunk {digest} of the sandbox's checkpoint cannot be read: {error}",
        hint="restore that blob from a backup, or delete the sandbox",
    )


# -- saving ------------------------------------------------------------------------------------------------------------


def _read_tree(root: bytes, entries: list[Entry]) -> Generator[tuple[Chunk, bytes]]:
    """Yield the chunks of a directory, and append its entries to ``entries``."""
    parts: list[tuple[int, int, int]] = []
    pack = b""
    with contextlib.ExitStack() as modes:
        for index, entry in enumerate(_walk(root, modes)):
            entries.append(entry)
            for at, piece in _read_file(os.path.join(root, entry.path), entry.size) if entry.size else ():
                if len(piece) >= SMALL_BYTES:
                    yield Chunk([(index, at, len(piece))], hashlib.sha256(piece).digest()), piece
                    continue
                parts.append((index, at, len(piece)))
                pack += piece
                if len(pack) > CHUNK_BYTES - SMALL_BYTES or zlib.crc32(entry.path) % FILES_PER_PACK == 0:
                    yield Chunk(parts, hashlib.sha256(pack).digest()), pack
                    parts, pack = [], b""
    if parts:
        yield Chunk(parts, hashlib.sha256(pack).digest()), pack


def _walk(root: bytes, modes: contextlib.ExitStack) -> Iterator[Entry]:
    """Yield all entries but sockets. Unreadable ones are made readable until ``modes`` is closed."""
    names, inodes = sorted(set(os.listdir(root)) - _LOCAL), dict[int, bytes]()
    while names:
        status = os.lstat(path := os.path.join(root, name := names.pop()))
        entry = Entry(name, "file", status.st_mode & 0o1777, status.st_mtime_ns)
        is_inside, is_directory = name.startswith(_INSIDE), stat.S_ISDIR(status.st_mode)
        if is_directory or stat.S_ISREG(status.st_mode):
            if entry.mode & (needed := 0o500 if is_directory else 0o400) != needed:
                os.chmod(path, entry.mode | needed)
                modes.callback(os.chmod, path, entry.mode)
            with _ignore_errno(errno.ENOTSUP):
                keys = [os.fsencode(key) for key in os.listxattr(path) if key.startswith("user.")]
                entry.attributes = [(key, os.getxattr(path, key)) for key in keys]
            if is_directory:
                entry.kind = "directory"
                names += (os.path.join(name, child) for child in sorted(os.listdir(path)))
            elif is_inside and status.st_nlink > 1 and (first := inodes.setdefault(status.st_ino, name)) != name:
                entry.kind, entry.target = "hardlink", first
            else:
                entry.size = status.st_size
        elif is_inside and stat.S_ISLNK(status.st_mode):
            entry.kind, entry.target = "symlink", os.readlink(path)
        elif is_inside and stat.S_ISFIFO(status.st_mode):
            entry.kind = "fifo"
        else:
            continue
        yield entry


def _read_file(path: bytes, size: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each aligned piece that is not all zeros."""
    at = 0
    with open(path, "rb", buffering=0) as file, _ignore_errno(errno.ENXIO):  # Only a hole is left.
        while at < size:
            at = os.lseek(file.fileno(), at, os.SEEK_DATA) // CHUNK_BYTES * CHUNK_BYTES
            if not _ZEROS.startswith(piece := os.pread(file.fileno(), min(CHUNK_BYTES, size - at), at)):
                yield at, piece
            at += CHUNK_BYTES


@contextlib.contextmanager
def _ignore_errno(number: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != number:
            raise


# -- restoring ---------------------------------------------------------------------------------------------------------


def _check_manifest(manifest: Manifest) -> None:
    """Raise ``ValueError`` if restoring could reach beyond the directory. Another team's worker may have written it."""
    kinds: dict[bytes, str] = {b"": "directory"}
    for entry in manifest.entries:
        parent, _, name = entry.path.rpartition(b"/")
        if (
            kinds.get(parent) != "directory"
            or name in (b"", b".", b"..")
            or entry.path.startswith(b"/")
            or entry.path in kinds
            or entry.path in _LOCAL
            or (entry.kind not in ("directory", "file") and not entry.path.startswith(_INSIDE))
            or (
                entry.kind == "hardlink"
                and not (kinds.get(entry.target) == "file" and entry.target.startswith(_INSIDE))
            )
            or not all(key.startswith(b"user.") for key, _ in entry.attributes)
        ):
            raise ValueError(f"invalid entry {entry.path[:200]!r}")
        kinds[entry.path] = entry.kind
    files = {index for index, entry in enumerate(manifest.entries) if entry.kind == "file"}
    parts = (part for chunk in manifest.chunks for part in chunk.parts)
    if len(manifest.chunks) > MAX_CHUNKS or not all(index in files and length > 0 for index, _, length in parts):
        raise ValueError("invalid chunks")


def _create_entries(root: bytes, entries: Sequence[Entry]) -> None:
    os.mkdir(root, 0o700)
    for entry in entries:
        path = os.path.join(root, entry.path)
        match entry.kind:
            case "directory":
                os.mkdir(path, 0o700)
            case "symlink":
                os.symlink(entry.target, path)
            case "hardlink":
                os.link(os.path.join(root, entry.target), path)
            case "fifo":
                os.mkfifo(path)
            case "file":
                with open(path, "xb") as file:
                    file.truncate(entry.size)


def _write_chunk(root: bytes, entries: Mapping[int, Entry], chunk: Chunk, content: bytes) -> int:
    """Write the parts that lie within ``entries``, and return the disk space that they take."""
    start = written = 0
    for index, at, length in chunk.parts:
        piece, start = content[start : start + length], start + length
        if index not in entries or not 0 <= at <= entries[index].size - length:
            continue
        step = BLOCK_BYTES if _ZEROS[:BLOCK_BYTES] in piece else length  # Filled holes could exceed the disk limit.
        with open(os.path.join(root, entries[index].path), "r+b") as file:
            for offset in range(0, len(piece), step):
                if not _ZEROS.startswith(block := piece[offset : offset + step]):
                    file.seek(at + offset)
                    written += max(file.write(block), BLOCK_BYTES)
    return written


def _finish_entries(root: bytes, entries: Sequence[Entry]) -> None:
    for entry in reversed(entries):  # Directories come last, since they may be read-only.
        if entry.kind == "hardlink":
            continue
        path = os.path.join(root, entry.path)
        if entry.kind != "symlink":
            for key, value in entry.attributes:
                with _ignore_errno(errno.ENOTSUP):
                    os.setxattr(path, key, value)
            os.chmod(path, entry.mode & 0o1777)
        os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)
        if os.geteuid() == 0 and entry.path.startswith(_INSIDE):
            os.lchown(path, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
    sync_file_system(root)
