"""The blob ``Image.files`` of a virtual machine's snapshot, which refers to a checkpoint. Anybody can upload one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated

import msgspec

from blixard.domain.rules.limits import MIB
from blixard.errors import InvalidRequest

MAGIC = b"BLIXARD-VM-2\n"
MAX_BYTES = 16 * MIB
_Digest = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class VmSnapshot(msgspec.Struct, frozen=True):
    manifest: list[_Digest]
    chunks: list[_Digest]
    """All blobs that the checkpoint needs."""
    signature: str
    """The server's record of the kind of worker that wrote the manifest."""

    def encode(self) -> bytes:
        return MAGIC + msgspec.json.encode(self)


async def read_vm_snapshot(blob: AsyncIterator[bytes]) -> VmSnapshot | None:
    """Return the snapshot, or None if the blob is something else. Raises ``InvalidRequest``."""
    content = b""
    async for piece in blob:
        content += piece
        if len(content) > MAX_BYTES or not MAGIC.startswith(content[: len(MAGIC)]):
            break
    if not content.startswith(MAGIC):
        return None
    try:
        return msgspec.json.decode(content[len(MAGIC) : MAX_BYTES], type=VmSnapshot)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"the snapshot is invalid: {error}", field="image") from error
