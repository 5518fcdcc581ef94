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
import zlib
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal

import msgspec
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from blixard.domain.rules.limits import KIB, MIB
from blixard.domain.text.quantities import format_size
from blixard.domain.values.dependency_files import MAX_DEPENDENCY_BYTES
from blixard.errors import BlobNotFound, LimitExceeded, StoreUnavailable, Unavailable
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID
from blixard.sandboxes.agent.messages import TMP_ARCHIVE
from blixard.sandboxes.fleet.file_index import Signature, get_signature, read_index, write_index
from blixard.sandboxes.records import LINKS, LOCK, RECORD, SOCKET_DIR, TEMP_SUFFIX, VM, WRITABLE
from blixard.sandboxes.syncing import sync_tree
from blixard.system.filesystem import translate_os_errors
from blixard.system.threads import finish_in_thread
lazy from blixard.execution.vm.backend.persistent import STATE_DISK
lazy from blixard.execution.vm.hypervisor.saved import MANIFEST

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


ReadFile = tuple[Entry, Iterable[tuple[int, bytes]]]
"""An entry, and the offset and content of its pieces."""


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
        if (name, entry.kind) == (TMP_ARCHIVE, "file") and not self.in_vm:  # Only the sandbox's agent parses it.
            return Entry(entry.path, "file", 0o644, size=min(entry.size, self.disk))
        if not self.in_vm:
            return entry if entry.path.startswith(_INSIDE) or (name in WRITABLE and entry.kind == "directory") else None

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
    """Saves and restores one sandbox. ``put`` stores a blob and returns its digest. ``key`` encrypts the chunks.

    ``index`` is a file beside the working copy, which lets ``save`` skip the files that have not changed.
    """

    def __init__(
        self,
        put: Callable[[bytes], Awaitable[str]],
        get: Callable[[str], Awaitable[bytes]],
        key: bytes | None,
        index: Path | None = None,
    ) -> None:
        self._index = index
        self._put = put
        self._get = get
        self._key = key

    async def save(self, directory: Path, previous: Sequence[str] = ()) -> tuple[list[str], list[str]]:
        """Upload what the manifest ``previous`` lacks. Return the new manifest's blobs, and all blobs that it needs."""
        before = Manifest()
        with contextlib.suppress(Unavailable):  # If it is corrupt, everything is uploaded again.
            before = await self._load(previous)
        known = {chunk.content_hash: chunk.digest for chunk in before.chunks}
        signatures = await self._read_index(previous) if before.entries else {}
        manifest = Manifest()
        chunks = _TreeReader(os.fsencode(directory), manifest.entries).read(before, signatures)
        own, needed = await self._store(directory, manifest, chunks, known)
        await self._write_index(directory, own, manifest)
        return own, needed

    async def save_files(self, directory: Path, files: Generator[ReadFile]) -> tuple[list[str], list[str]]:
        """Like ``save``, for the files of ``directory`` as another reader yields them."""
        manifest = Manifest()

        def list_pieces() -> Iterator[_Piece]:
            for index, (entry, pieces) in enumerate(files):
                manifest.entries.append(entry)
                yield from (_Piece(index, entry.path, at, len(content), content) for at, content in pieces)

        def read_chunks() -> Generator[tuple[Chunk, bytes]]:
            for pieces in _group(list_pieces()):
                parts = [(piece.index, piece.at, piece.length) for piece in pieces]
                content = b"".join(piece.content for piece in pieces)
                yield Chunk(parts, hashlib.sha256(content).digest()), content

        with contextlib.closing(files):
            return await self._store(directory, manifest, read_chunks(), {})

    async def _store(
        self, directory: Path, manifest: Manifest, chunks: Generator[tuple[Chunk, bytes]], known: Mapping[bytes, str]
    ) -> tuple[list[str], list[str]]:
        async def upload() -> None:
            while (found := await loop.run_in_executor(thread, next, chunks, None)) is not None:
                chunk, content = found
                manifest.chunks.append(chunk)
                _check_count(len(manifest.chunks), MAX_CHUNKS)
                chunk.digest = known.get(chunk.content_hash) or await self._upload(content)

        loop = asyncio.get_running_loop()
        with translate_os_errors(directory, "the files"), contextlib.closing(chunks), ThreadPoolExecutor(1) as thread:
            await _in_parallel(upload)
        manifest.chunks.sort(key=lambda chunk: chunk.parts[0])  # Equal files then give equal manifests.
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
            await loop.run_in_executor(thread, finish_entries, root, list(entries.values()))
            await loop.run_in_executor(thread, sync_tree, directory)
            if untrusted is not None:
                untrusted.drop_forged_lock(directory / LOCK)
        if untrusted is None:
            await self._write_index(directory, digests, manifest)

    async def matches(self, directory: Path, digests: Sequence[str]) -> bool:
        """Return whether a directory equals the checkpoint. Only files that may have changed are read."""
        manifest = await self._load(digests)
        signatures = await self._read_index(digests)
        with translate_os_errors(directory, "the files"):
            return await finish_in_thread(_matches, os.fsencode(directory), manifest, signatures)

    async def _read_index(self, digests: Sequence[str]) -> dict[bytes, Signature]:
        return {} if self._index is None else await asyncio.to_thread(read_index, self._index, digests)

    async def _write_index(self, directory: Path, digests: Sequence[str], manifest: Manifest) -> None:
        if self._index is not None:
            names = (entry.path for entry in manifest.entries if entry.size)
            await finish_in_thread(write_index, self._index, digests, os.fsencode(directory), names)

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

        # A nonce derived from the content lets a repeated upload produce the same blob.
        nonce = hmac.digest(self._key[32:], packed, "sha256")[:NONCE_BYTES]
        return nonce + AESGCM(self._key[:32]).encrypt(nonce, packed, None)

    def _decode(self, digest: str, blob: bytes) -> bytes:
        if hashlib.sha256(blob).hexdigest() != digest:
            raise ValueError("its content does not match its digest")
        if self._key is not None:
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


class _TreeReader:
    """Divides a directory into chunks, and appends its entries to ``entries``.

    The division depends only on the files, so a fork has the same chunks as its parent.
    """

    def __init__(self, root: bytes, entries: list[Entry]) -> None:
        self._root = root
        self._entries = entries
        self._hashes: dict[tuple[tuple[bytes, int, int], ...], bytes] = {}
        """The content hash of each previous chunk, by the path, offset and length of its parts."""
        self._extents: dict[bytes, list[tuple[int, int]]] = {}
        """The offset and length of each previous file's parts."""

    def read(self, before: Manifest, signatures: Mapping[bytes, Signature]) -> Generator[tuple[Chunk, bytes]]:
        """Yield each chunk and its content, which is empty for a chunk of ``before`` whose files are unchanged."""
        for chunk in before.chunks:
            layout = tuple((before.entries[index].path, at, length) for index, at, length in chunk.parts)
            self._hashes[layout] = chunk.content_hash
            for path, at, length in layout:
                self._extents.setdefault(path, []).append((at, length))
        with contextlib.ExitStack() as modes:
            pieces = (
                piece
                for entry, status in _walk(self._root, modes)
                for piece in self._add(entry, is_unchanged=signatures.get(entry.path) == get_signature(status))
            )
            yield from map(self._join, _group(pieces))

    def _add(self, entry: Entry, *, is_unchanged: bool) -> Iterator[_Piece]:
        index = len(self._entries)
        self._entries.append(entry)
        if is_unchanged and entry.kind == "file":
            for at, length in sorted(self._extents.get(entry.path, ())):
                yield _Piece(index, entry.path, at, length)
        else:
            for at, content in read_pieces(os.path.join(self._root, entry.path), entry.size):
                yield _Piece(index, entry.path, at, len(content), content)

    def _join(self, pieces: Sequence[_Piece]) -> tuple[Chunk, bytes]:
        parts = [(piece.index, piece.at, piece.length) for piece in pieces]
        layout = tuple((piece.path, piece.at, piece.length) for piece in pieces)
        if layout in self._hashes and not any(piece.content for piece in pieces):
            return Chunk(parts, self._hashes[layout]), b""
        content = b"".join(piece.content or self._read_piece(piece) for piece in pieces)
        return Chunk(parts, hashlib.sha256(content).digest()), content

    def _read_piece(self, piece: _Piece) -> bytes:
        with open(os.path.join(self._root, piece.path), "rb", buffering=0) as file:
            return os.pread(file.fileno(), piece.length, piece.at)


class _Piece(msgspec.Struct, frozen=True):
    """A part of a file. ``content`` is empty if the file is unchanged and has not been read."""

    index: int
    path: bytes
    at: int
    length: int
    content: bytes = b""


def _group(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    """Yield the pieces of each chunk."""
    pack: list[_Piece] = []
    size = 0
    for piece in pieces:
        if piece.length >= SMALL_BYTES:
            yield [piece]
            continue
        pack.append(piece)
        size += piece.length
        if size > CHUNK_BYTES - SMALL_BYTES or zlib.crc32(piece.path) % FILES_PER_PACK == 0:
            yield pack
            pack = []
            size = 0
    if pack:
        yield pack


def _matches(root: bytes, manifest: Manifest, signatures: Mapping[bytes, Signature]) -> bool:
    entries: list[Entry] = []
    chunks = _TreeReader(root, entries).read(manifest, signatures)
    found = sorted((chunk.parts, chunk.content_hash) for chunk, _ in chunks)
    expected = sorted((chunk.parts, chunk.content_hash) for chunk in manifest.chunks)
    return entries == manifest.entries and found == expected


def list_parts(root: bytes) -> list[bytes]:
    """Return the top-level names of a working copy that a checkpoint keeps."""
    return sorted(set(os.listdir(root)) - _LOCAL)


def _walk(root: bytes, modes: contextlib.ExitStack) -> Iterator[tuple[Entry, os.stat_result]]:
    """Yield all entries but sockets. Unreadable ones are made readable until ``modes`` is closed."""
    names, inodes = list_parts(root), dict[int, bytes]()
    while names:
        status = os.lstat(path := os.path.join(root, name := names.pop()))
        entry = Entry(name, "file", status.st_mode & 0o1777, status.st_mtime_ns)
        is_inside, is_directory = name.startswith(_INSIDE), stat.S_ISDIR(status.st_mode)
        if is_directory or stat.S_ISREG(status.st_mode):
            if (needed := get_needed_mode(status.st_mode)) != status.st_mode:
                os.chmod(path, needed)
                modes.callback(os.chmod, path, status.st_mode)
            entry.attributes = read_attributes(path)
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
        yield entry, status


def get_needed_mode(mode: int) -> int:
    """Return the mode that a file or directory must have for this process to read it."""
    if os.geteuid() == 0:
        return mode
    return mode | (0o500 if stat.S_ISDIR(mode) else 0o400)


def read_attributes(path: bytes) -> list[tuple[bytes, bytes]]:
    attributes = []
    with _ignore_errno(errno.ENOTSUP):
        for key in sorted(os.listxattr(path)):
            if key.startswith("user."):
                with _ignore_errno(errno.ENODATA):  # A running program has removed it.
                    attributes.append((os.fsencode(key), os.getxattr(path, key)))
    return attributes


def read_pieces(path: bytes, size: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each aligned piece that is not all zeros."""
    if not size:
        return
    at = 0
    with open(path, "rb", buffering=0) as file, _ignore_errno(errno.ENXIO):  # Only a hole is left.
        while at < size:
            at = os.lseek(file.fileno(), at, os.SEEK_DATA) // CHUNK_BYTES * CHUNK_BYTES
            length = min(CHUNK_BYTES, max(size - at, 0))  # During a fork, the file can grow.
            piece = os.pread(file.fileno(), length, at)
            if not _ZEROS.startswith(piece):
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
        create_entry(root, entry)


def create_entry(root: bytes, entry: Entry) -> None:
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
        if index in entries and 0 <= at <= entries[index].size - length:
            written += write_piece(root, entries[index], at, piece)
    return written


def write_piece(root: bytes, entry: Entry, at: int, piece: bytes) -> int:
    """Write part of a new file, and return the disk space that it takes."""
    written = 0
    step = BLOCK_BYTES if _ZEROS[:BLOCK_BYTES] in piece else CHUNK_BYTES  # Filled holes could exceed the disk limit.
    with open(os.path.join(root, entry.path), "r+b") as file:
        for offset in range(0, len(piece), step):
            block = piece[offset : offset + step]
            if not _ZEROS.startswith(block):
                file.seek(at + offset)
                written += max(file.write(block), BLOCK_BYTES)
    return written


def finish_entries(root: bytes, entries: Sequence[Entry]) -> None:
    """Set the attributes, modes, times and owners of entries whose content has been written."""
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
