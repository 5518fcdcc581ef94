"""Facts about a Mac that Linux reports in /proc. Each function returns an empty string if the call fails."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_UUID_BYTES = 37
_STATFS_BYTES = 2168
_TYPE_NAME = slice(72, 88)
"""``f_fstypename`` in ``struct statfs``."""
_libc = ctypes.CDLL(None)


def read_boot_id() -> str:
    """Return a value that changes when the Mac restarts, but not when it sleeps."""
    value = ctypes.create_string_buffer(_UUID_BYTES)
    size = ctypes.c_size_t(_UUID_BYTES)
    is_read = _call("sysctlbyname", b"kern.bootsessionuuid", value, ctypes.byref(size), None, ctypes.c_size_t(0))
    return value.value.decode() if is_read else ""


def read_filesystem_type(path: Path) -> str:
    """Return the type of the file system, such as ``apfs``, on which ``path`` is or would be created."""
    # On Intel, the plain name is the call with 32-bit inode numbers, which has another layout.
    name = "statfs$INODE64" if os.uname().machine == "x86_64" else "statfs"
    result = ctypes.create_string_buffer(_STATFS_BYTES)
    for candidate in (path, *path.absolute().parents):
        if _call(name, os.fsencode(candidate), result):
            return os.fsdecode(result.raw[_TYPE_NAME].partition(b"\0")[0])
    return ""


def _call(name: str, *arguments: object) -> bool:
    function = getattr(_libc, name, None)
    return function is not None and function(*arguments) == 0
