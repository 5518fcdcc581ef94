"""Detect corruption in a WAL. SQLite silently stops reading at a corrupt frame, losing all later commits."""

from __future__ import annotations

import struct
import sys
from pathlib import Path

from blixard.system.filesystem import translate_os_errors

_HEADER = struct.Struct(">8I")
"""Magic number, version, page size, checkpoint, two salts, two checksums."""
_FRAME = struct.Struct(">6I")
"""Page number, database size for a commit frame (otherwise 0), two salts, two checksums."""
_MAGIC = 0x377F0682
"""If the lowest bit is set, checksums are computed over big-endian words."""
_NATIVE = "<" if sys.byteorder == "little" else ">"
_PAGE = 4096
Sums = tuple[int, int]


def check_wal(database: Path) -> list[str]:
    """Return a problem description if an intact commit follows a corrupt frame.

    Call this before opening the database, because the last connection to close deletes the WAL.
    """
    found = _find_corruption(database.with_name(f"{database.name}-wal"))
    # Scan again, since another process may have been in the middle of a write.
    return found and [
        problem for problem in _find_corruption(database.with_name(f"{database.name}-wal")) if problem in found
    ]


def _find_corruption(path: Path) -> list[str]:
    with translate_os_errors(path.parent, "the database"):
        content = path.read_bytes() if path.exists() else b""
    if len(content) < _HEADER.size:
        return []
    magic, _, _, _, *salts, first, second = _HEADER.unpack_from(content)
    before, corrupt_at = (first, second), None
    byte_order = ">" if magic == _MAGIC | 1 else "<"
    if _update_checksum((0, 0), content[: _HEADER.size - 8], byte_order) != before or magic & ~1 != _MAGIC:
        byte_order, salts, corrupt_at = _NATIVE, [], 0
    for offset in range(_HEADER.size, len(content) - _FRAME.size - _PAGE + 1, _FRAME.size + _PAGE):
        _, size, *salted, first, second = _FRAME.unpack_from(content, offset)
        if corrupt_at == 0:  # the header is corrupt, so compare the salts with those of the previous frame
            is_current, salts = salted == salts and any(salted), salted
        else:
            is_current = salted == salts  # other frames are corrupt or predate the last checkpoint
        if is_current and (corrupt_at is None or size):
            page = content[offset + _FRAME.size : offset + _FRAME.size + _PAGE]
            is_intact = _update_checksum(
                _update_checksum(before, content[offset : offset + 8], byte_order), page, byte_order
            ) == (first, second)
            if is_intact and corrupt_at is not None:
                return [f"{path} is corrupt at byte {corrupt_at}: later commits are lost"]
            is_current = is_intact
        if not is_current and corrupt_at is None:
            corrupt_at = offset
        before = (first, second)
    return []


def _update_checksum(sums: Sums, data: bytes, byte_order: str) -> Sums:
    """Update SQLite's running checksum ``sums`` with ``data``."""
    first, second = sums
    numbers = iter(struct.unpack(f"{byte_order}{len(data) // 4}I", data))
    for one, two in zip(numbers, numbers, strict=True):
        first = (first + one + second) & 0xFFFFFFFF
        second = (second + two + first) & 0xFFFFFFFF
    return first, second
