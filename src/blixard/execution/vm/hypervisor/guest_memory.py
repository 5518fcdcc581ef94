"""Guest memory backed by memfds, which exist only while a process has them open. Linux only."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import mmap
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from blixard.execution.backends import linux

CHUNK = 1 << 20
"""Memory is copied and hashed in chunks of this size. All-zero chunks are skipped."""
_BUFFER_BYTES = 1 << 18
COPY_THREADS = min(4, os.cpu_count() or 1)
"""Threads help because hashing takes longer than copying."""
_ZEROS = bytes(CHUNK)
_SEALS = linux.F_SEAL_WRITE | linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL


def create_memory(name: str, size: int) -> int:
    """Create a zero-filled memfd. It is writable until ``seal_memory`` is called."""
    descriptor = linux.memfd_create(f"blixard-{name}", linux.MFD_ALLOW_SEALING | linux.MFD_CLOEXEC)
    os.ftruncate(descriptor, size)
    return descriptor


def create_memory_from_bytes(name: str, data: bytes) -> int:
    descriptor = create_memory(name, len(data))
    write_all(descriptor, 0, data)
    return descriptor


def free_zero_chunks(descriptor: int) -> None:
    """Turn the all-zero chunks of a memfd into holes, which take no memory."""
    with mmap.mmap(descriptor, 0) as memory:
        for offset in range(0, len(memory), CHUNK):
            if memory[offset : offset + CHUNK] == _ZEROS:
                memory.madvise(mmap.MADV_REMOVE, offset, CHUNK)


def seal_memory(descriptor: int) -> None:
    """Make a memfd immutable for all processes, since the VMs that share it may belong to different users.

    Raises ``OSError`` if a process still has a writable mapping.
    """
    fcntl.fcntl(descriptor, linux.F_ADD_SEALS, _SEALS)


def copy_and_hash(source: int, target: int) -> str:
    """Copy the non-zero chunks in parallel, and return the SHA-256 of their offsets and SHA-256 digests, in order."""

    def copy(span: tuple[int, int]) -> bytes:
        offset, length = span
        chunk = read_all(source, offset, length)
        if chunk == _ZEROS[: len(chunk)]:
            return b""
        write_all(target, offset, chunk)
        return offset.to_bytes(8, "little") + hashlib.sha256(chunk).digest()

    digest = hashlib.sha256()
    with ThreadPoolExecutor(COPY_THREADS, "copy guest memory") as threads:
        for part in threads.map(copy, iter_chunks(source)):
            digest.update(part)
    return digest.hexdigest()


def copy_data(source: int, target: int) -> None:
    """Copy a file in parallel, skipping holes. This takes a third of the time of ``copy_and_hash``."""
    chunks = list(iter_chunks(source))

    def copy(first: int) -> None:
        buffer = memoryview(bytearray(_BUFFER_BYTES))
        for start, length in chunks[first::COPY_THREADS]:
            offset, end = start, start + length
            while offset < end and (size := os.preadv(source, [buffer[: end - offset]], offset)):
                write_all(target, offset, buffer[:size])
                offset += size

    with ThreadPoolExecutor(COPY_THREADS, "copy guest memory") as threads:
        list(threads.map(copy, range(COPY_THREADS)))


def iter_chunks(descriptor: int) -> Iterator[tuple[int, int]]:
    for start, end in _iter_extents(descriptor):
        for offset in range(start, end, CHUNK):
            yield offset, min(CHUNK, end - offset)


def _iter_extents(descriptor: int) -> Iterator[tuple[int, int]]:
    """Yield non-overlapping ranges that contain data, aligned to ``CHUNK``."""
    size, done = os.fstat(descriptor).st_size, 0
    while done < size:
        try:
            start = os.lseek(descriptor, done, os.SEEK_DATA) // CHUNK * CHUNK
        except OSError:  # ENXIO: there is no more data
            return
        start = max(start, done)
        end = os.lseek(descriptor, max(done, start), os.SEEK_HOLE)
        end = min(-(-max(end, start + 1) // CHUNK) * CHUNK, size)
        yield start, end
        done = end


def read_all(descriptor: int, offset: int, length: int) -> bytes:
    """Read exactly ``length`` bytes, or fewer at EOF."""
    parts, left = [], length
    while left and (part := os.pread(descriptor, left, offset)):
        parts.append(part)
        offset, left = offset + len(part), left - len(part)
    return b"".join(parts)


def write_all(descriptor: int, offset: int, data: bytes | memoryview) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, offset)
        view, offset = view[written:], offset + written


class Descriptors(contextlib.ExitStack):
    """An exit stack that closes file descriptors, unless ``pop_all`` transfers their ownership."""

    def own(self, descriptor: int) -> int:
        self.callback(os.close, descriptor)
        return descriptor
