"""Creates ext4 file systems for VMs, and adjusts their inodes where mke2fs has no option."""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import IO

import msgspec

from blixard.errors import InternalError, Unavailable
from blixard.execution.vm.image.tools import ToolFailed, Tools

FEATURES = "^has_journal,^resize_inode,^metadata_csum,^huge_file,sparse_super2"
"""A read-only file system needs no journal, resizing or metadata checksums."""
BLOCK = 4096
SPARE_BYTES = 8 * 1024 * 1024

_OWNER_FIELDS = (0x02, 0x18, 0x78, 0x7A)
"""The low and high halves of an inode's UID and GID."""
_SUPERBLOCK_AT, _MAGIC = 1024, 0xEF53
_CHECKSUMS, _WIDE = 0x400, 0x80
_ATIME, _CTIME, _MTIME, _EXTRA_SIZE = 0x08, 0x0C, 0x10, 0x80
_EXTRA_CTIME, _EXTRA_MTIME, _EXTRA_ATIME = 0x84, 0x88, 0x8C
_FIRST_SIZE = 128
"""The original inode size, which has no room for sub-second timestamps."""


class _Layout(msgspec.Struct, frozen=True):
    block_size: int
    inode_size: int
    inodes_per_group: int
    groups: int
    descriptor_size: int
    first_block: int


def create_empty_disk(path: Path, size: int, *, has_journal: bool) -> None:
    """Create a sparse, writable file system. Raises ``Unavailable``, or ``NotSupportedHere`` without mke2fs."""
    features = f"{'' if has_journal else '^'}has_journal,^resize_inode,sparse_super2"
    _make(path, size, "-O", features, "-i", "8192", "-E", "lazy_itable_init=1,lazy_journal_init=1,root_owner=0:0")


def pack_directory(source: Path, path: Path) -> None:
    """Create a read-only file system with a directory's content. Raises like ``create_empty_disk``."""
    sizes, directories = [], [str(source)]
    while directories:
        with os.scandir(directories.pop()) as entries:
            for entry in entries:
                sizes.append(entry.stat(follow_symlinks=False).st_size)
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
    inodes = len(sizes) * 11 // 10 + 1024  # mke2fs rounds the number down in each block group.
    size = (sum(sizes) + inodes * 2 * BLOCK) * 11 // 10 + SPARE_BYTES  # Unused blocks are holes.
    _make(path, size, "-O", FEATURES, "-N", str(inodes), "-E", "no_copy_xattrs", "-d", str(source))


def _make(path: Path, size: int, *options: str) -> None:
    # The explicit features replace /etc/mke2fs.conf, which may enable some that the guest's kernel lacks.
    common = (
        "-q",
        "-F",
        "-b",
        str(BLOCK),
        "-I",
        "256",
        "-m",
        "0",
        "-O",
        "extent,flex_bg,uninit_bg,dir_nlink,extra_isize",
    )
    with path.open("wb") as file:
        file.truncate(size)
    try:
        Tools().run(["mke2fs", *common, *options, str(path)], env={"MKE2FS_CONFIG": "/nonexistent"})
    except ToolFailed as error:
        raise Unavailable(f"cannot create a disk for a virtual machine: {error.output.strip()}") from error


def normalize_timestamps(path: Path) -> None:
    """Set every inode's atime and ctime to its mtime. mke2fs copies them, which would make builds irreproducible."""
    _edit_inodes(path, _normalize_inode)


def chown_to_root(path: Path) -> None:
    """Make root the owner of every file in a file system from ``pack_directory``."""

    def chown(table: bytearray, start: int, _: int) -> None:
        for field in _OWNER_FIELDS:
            table[start + field : start + field + 2] = bytes(2)

    _edit_inodes(path, chown)


def _edit_inodes(path: Path, edit: Callable[[bytearray, int, int], None]) -> None:
    with path.open("r+b") as file:
        layout = _read_layout(file)
        for table in _inode_tables(file, layout):
            _edit_table(file, table * layout.block_size, layout, edit)


def _read_layout(file: IO[bytes]) -> _Layout:
    file.seek(_SUPERBLOCK_AT)
    block = file.read(1024)

    def read_field(offset: int, form: str = "<I") -> int:
        return int(struct.unpack_from(form, block, offset)[0])

    if read_field(0x38, "<H") != _MAGIC or read_field(0x64) & _CHECKSUMS:
        raise InternalError("mke2fs created an unexpected file system type")
    inodes, per_group = read_field(0x00), read_field(0x28)
    wide = read_field(0x60) & _WIDE
    return _Layout(
        block_size=1024 << read_field(0x18),
        inode_size=read_field(0x58, "<H"),
        inodes_per_group=per_group,
        groups=-(-inodes // per_group),
        descriptor_size=read_field(0xFE, "<H") if wide else 32,
        first_block=read_field(0x14),
    )


def _inode_tables(file: IO[bytes], layout: _Layout) -> list[int]:
    """Return the first block of each group's inode table."""
    file.seek((layout.first_block + 1) * layout.block_size)
    descriptors = file.read(layout.groups * layout.descriptor_size)
    found = []
    for group in range(layout.groups):
        offset = group * layout.descriptor_size
        low = struct.unpack_from("<I", descriptors, offset + 0x08)[0]
        high = struct.unpack_from("<I", descriptors, offset + 0x28)[0] if layout.descriptor_size > 32 else 0
        found.append(low | high << 32)
    return found


def _edit_table(file: IO[bytes], offset: int, layout: _Layout, edit: Callable[[bytearray, int, int], None]) -> None:
    file.seek(offset)
    before = file.read(layout.inodes_per_group * layout.inode_size)
    table = bytearray(before)
    for start in range(0, len(table), layout.inode_size):
        edit(table, start, layout.inode_size)
    if table != before:
        file.seek(offset)
        file.write(table)


def _normalize_inode(table: bytearray, start: int, size: int) -> None:
    for field in (_ATIME, _CTIME):
        table[start + field : start + field + 4] = table[start + _MTIME : start + _MTIME + 4]
    if size > _FIRST_SIZE and int.from_bytes(table[start + _EXTRA_SIZE : start + _EXTRA_SIZE + 2], "little") >= 16:
        for field in (_EXTRA_ATIME, _EXTRA_CTIME):
            table[start + field : start + field + 4] = table[start + _EXTRA_MTIME : start + _EXTRA_MTIME + 4]
