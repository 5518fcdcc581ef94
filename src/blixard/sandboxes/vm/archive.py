"""The snapshot of a sandbox in a VM: the sparse files of its directory as one stream. All functions block.

Anybody can upload a blob, and the hypervisor parses saved memory. The stream therefore ends with the server's
signature, and only the state disk is used without a valid one.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.errors import InvalidRequest
from blixard.execution.vm.hypervisor.guest_memory import CHUNK, iter_chunks
from blixard.sandboxes.messages import VM_SNAPSHOT_MAGIC, encode_frame, take_messages

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

MAX_FILES = 16

_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 43)]


class _Extent(msgspec.Struct, frozen=True, tag="extent", array_like=True):
    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z][a-z0-9.-]{0,40}\Z")]
    file_size: _Size
    offset: _Size
    compressed: bytes


class _Signature(msgspec.Struct, frozen=True, tag="signature", array_like=True):
    value: str


_decode = msgspec.msgpack.Decoder(_Extent | _Signature).decode


def pack_files(directory: Path) -> Iterator[bytes]:
    """Yield a snapshot up to its signature, which covers the SHA-256 of these bytes."""
    yield VM_SNAPSHOT_MAGIC
    for path in sorted(directory.iterdir()):
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            for offset, length in list(iter_chunks(file.fileno())) or [(0, 0)]:
                data = os.pread(file.fileno(), length, offset).rstrip(b"\0")
                yield encode_frame(_Extent(path.name, size, offset, zstd.compress(data, 1)))


def pack_signature(value: str) -> bytes:
    return encode_frame(_Signature(value))


class SnapshotReader:
    """Unpacks a snapshot into an empty directory, writing at most ``max_bytes``."""

    def __init__(self, directory: Path, max_bytes: int) -> None:
        self.digest = hashlib.sha256(VM_SNAPSHOT_MAGIC)
        self.signature: str | None = None
        """None until the snapshot is complete."""
        self._directory = directory
        self._left = max_bytes
        self._skip = len(VM_SNAPSHOT_MAGIC)
        self._received = bytearray()
        self._names: set[str] = set()

    def feed(self, data: bytes) -> None:
        """Raises ``InvalidRequest`` or ``OSError``."""
        self._received += data[self._skip :]
        self._skip = max(0, self._skip - len(data))
        try:
            for entry in map(_decode, take_messages(self._received)):
                if isinstance(entry, _Signature):
                    self.signature = entry.value
                else:
                    self._write(entry)
        except (ValueError, msgspec.DecodeError, zstd.ZstdError) as error:
            raise InvalidRequest(f"the snapshot is invalid: {error}", field="image") from error

    def _write(self, extent: _Extent) -> None:
        self.digest.update(encode_frame(extent))
        self._names.add(extent.name)
        self._left -= CHUNK
        if self._left < 0 or len(self._names) > MAX_FILES:
            raise ValueError("it is too large for this worker")
        with os.fdopen(os.open(self._directory / extent.name, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.seek(extent.offset)
            file.write(zstd.ZstdDecompressor().decompress(extent.compressed, CHUNK))
            file.truncate(extent.file_size)
