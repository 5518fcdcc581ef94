"""File system checks for the data directory, and durable file writes."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from blixard.errors import ConfigError, StoreFull, StoreUnavailable, is_disk_full
from blixard.system.platforms import IS_MACOS, IS_WINDOWS
from blixard.system.storage import sync_file

MIN_OPEN_BYTES = 64 * 1024
"""Free space needed to open a database, in addition to the database file."""
_MOUNTS = Path("/proc/self/mountinfo")
# https://man7.org/linux/man-pages/man2/statx.2.html
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX_BYTES = 256
NETWORK_TYPES = frozenset(
    {
        "9p",
        "afp",
        "afs",
        "afpfs",
        "beegfs",
        "ceph",
        "cifs",
        "coda",
        "davfs",
        "fhgfs",
        "gfs",
        "gfs2",
        "glusterfs",
        "gpfs",
        "lustre",
        "ncp",
        "ncpfs",
        "nfs",
        "nfs3",
        "nfs4",
        "ocfs2",
        "pvfs2",
        "smb2",
        "smb3",
        "smbfs",
        "webdav",
    }
)
LOCAL_FUSE_TYPES = frozenset(
    {
        "fuseblk",
        "fuse.ntfs",
        "fuse.ntfs-3g",
        "fuse.exfat",
        "fuse.fuse-overlayfs",
        "fuse.mergerfs",
        "fuse.gocryptfs",
        "fuse.encfs",
        "fuse.bindfs",
        "fuse.lxcfs",
    }
)


def check_local(path: Path, mounts: str | None = None) -> None:
    """Raise ``StoreUnavailable`` if ``path`` is on a network file system.

    SQLite cannot rely on locks and shared memory there. FUSE file systems are accepted only if they are known to be
    local. ``mounts`` overrides the content of /proc/self/mountinfo.
    """
    if IS_MACOS and mounts is None:
        from blixard.system.darwin_host import read_filesystem_type

        kind = read_filesystem_type(path)
    else:
        kind = filesystem_type(path, _read_mounts() if mounts is None else mounts)
    fuse = kind in {"fuse", "macfuse"} or kind.startswith("fuse.")
    if kind in NETWORK_TYPES or (fuse and kind not in LOCAL_FUSE_TYPES):
        raise StoreUnavailable(
            f"{path} is on a network file system ({kind}), which can corrupt the database",
            hint="choose a data directory on a local disk: set BLIXARD_STORAGE__DATA_DIR",
        )


def filesystem_type(path: Path, mounts: str) -> str:
    """Return the file system type of ``path``, which need not exist, or an empty string if it is unknown."""
    wanted = Path(os.path.realpath(path))
    best, kind = -1, ""
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split(" ")
        if len(fields) < 5 or not after:
            continue
        mount = Path(_unescape(fields[4]))
        if len(mount.parts) >= best and wanted.is_relative_to(mount):  # >=: the last mount on a path hides earlier ones
            best, kind = len(mount.parts), after.split(" ")[0]
    return kind


def _unescape(text: str) -> str:
    for code, character in (("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")):
        text = text.replace(code, character)
    return text


def _read_mounts() -> str:
    """Return the content of /proc/self/mountinfo, or an empty string if the system has no such file."""
    return _MOUNTS.read_text(encoding="utf-8", errors="surrogateescape") if _MOUNTS.exists() else ""


def _reject_file(path: Path) -> None:
    file = next((each for each in (path, *path.parents) if each.exists() and not each.is_dir()), None)
    if file is not None:
        raise ConfigError(
            f"the data directory {path} cannot be created: {file} is a file",
            hint="specify a directory: --data-dir DIR or BLIXARD_STORAGE__DATA_DIR",
        )


def make_private_directory(path: Path) -> None:
    """Create ``path`` and any missing parents, accessible only to the owner.

    Raises ``ConfigError`` if a path component is a file, ``StoreFull``, and ``StoreUnavailable`` for other failures.
    """
    try:
        _reject_file(path)
        # mkdir(parents=True) would apply the mode to the last directory only.
        for missing in reversed([each for each in (path, *path.parents) if not each.exists()]):
            missing.mkdir(mode=0o700, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        if is_disk_full(error):
            raise StoreFull(
                f"the disk is full: {path} cannot be created", hint="free up disk space or inodes (see `df -i`)"
            ) from error
        raise StoreUnavailable(
            f"the data directory {path} cannot be created: {error.strerror}",
            hint="choose a writable directory: set BLIXARD_STORAGE__DATA_DIR",
        ) from error
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise StoreUnavailable(
            f"the data directory {path} cannot be written",
            hint="make the directory writable by this user (chown or chmod), or set BLIXARD_STORAGE__DATA_DIR",
        )


def count_inodes(directory: Path) -> tuple[int, int] | None:
    """Return the free and total inodes of a file system, or None if they are unknown or, as on Btrfs, unlimited."""
    if IS_MACOS:  # APFS has no fixed number, and statvfs truncates its estimate to 32 bits.
        return None
    try:
        disk = os.statvfs(directory)
    except OSError:
        return None
    return (disk.f_favail, disk.f_files) if disk.f_files > 0 else None


def is_full(directory: Path) -> bool:
    """Return whether the disk is too full for SQLite's shared-memory file, which SQLite reports as an I/O error."""
    if (inodes := count_inodes(directory)) is not None and inodes[0] == 0:
        return True
    try:
        return shutil.disk_usage(directory).free < MIN_OPEN_BYTES
    except OSError:
        return False


@contextlib.contextmanager
def translate_os_errors(directory: Path, what: str) -> Iterator[None]:
    """Convert an ``OSError`` into ``StoreFull`` or ``StoreUnavailable``.

    ``what`` describes the files in ``directory`` for the message, for example "the blobs".
    """
    try:
        yield
    except OSError as error:
        if is_disk_full(error):
            raise StoreFull(f"the disk is full: {directory} could not be written", hint="free up disk space") from error
        hint = "check the disk and the permissions"
        if isinstance(error, PermissionError):
            owner = "USER" if IS_MACOS else "--from=root USER:"
            hint += f"; if root has used the data directory, run `chown -R {owner} DIR` on it"
        raise StoreUnavailable(f"{what} in {directory} cannot be used: {error}", hint=hint) from error


def write_all(file: IO[bytes], data: bytes) -> None:
    """Write all of ``data`` to an unbuffered file, continuing after short writes."""
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


def sync_tree(directory: Path) -> None:
    """Sync a directory and everything in it to disk."""
    synced: list[Path] = []
    # Repeat until the listing is stable. A file that vanished may have been merged into another, as SQLite's WAL is
    # when the last connection closes.
    while (paths := sorted(directory.rglob("*"))) != synced:
        for path in paths:
            with contextlib.suppress(FileNotFoundError):
                sync_path(path)
        synced = paths
    sync_path(directory)


def sync_path(path: Path) -> None:
    """Call fsync on a file or directory. Syncing a directory makes changes to its entries survive a power failure."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def sync_file_system(path: Path | bytes) -> None:
    """Write everything on a path's file system to disk, which is much faster than thousands of fsyncs."""
    import ctypes  # Imported lazily: it would slow down short commands.

    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(descriptor)


def identify_file(path: Path) -> str:
    """Return a value that a file keeps when it is written, renamed or remounted, and that its copies lack.

    It includes the creation time where the system reports one, because a deleted file's inode number is soon reused.
    APFS does not reuse them. Raises ``OSError``.
    """
    import ctypes  # Imported lazily: it would slow down short commands.

    inode = path.stat().st_ino
    result = ctypes.create_string_buffer(_STATX_BYTES)
    # Opening the file instead would release the locks that SQLite holds on it.
    statx = getattr(ctypes.CDLL(None), "statx", None)
    if statx is not None and statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result) == 0:
        fields, seconds, nanoseconds = struct.unpack_from("=I76xqI", result)
        if fields & _STATX_BTIME:
            return f"{inode}-{seconds}.{nanoseconds:09}"
    return str(inode)


def is_same_file(earlier: str, current: str, path: Path) -> bool:
    """Compare two results of ``identify_file`` for the file now at ``path``. Return True if they cannot tell.

    Some file systems renumber their inodes with each mount, and a container may hide the creation time.
    """
    (earlier_inode, _, earlier_time), (inode, _, time) = earlier.partition("-"), current.partition("-")
    if earlier_time.strip("0.") and time.strip("0."):
        return earlier_time == time
    return earlier_inode == inode or filesystem_type(path, _read_mounts()) in LOCAL_FUSE_TYPES


def remove_group_access(path: Path) -> None:
    """Make one of Blixard's own files private again, if possible, after Kubernetes' ``fsGroup`` added g+rw."""
    with contextlib.suppress(OSError):
        if (mode := path.stat().st_mode) & 0o060 == 0o060:
            path.chmod(mode & 0o707)


def is_exposed(path: Path) -> bool:
    """Return whether other users can access a secret file. Raises ``OSError``.

    Mounted secrets usually belong to root, so mode 0440 is accepted, and so is any file on a read-only tmpfs.
    """
    mode = path.stat().st_mode & 0o777
    if not mode & 0o077 or mode == 0o440:
        return False
    return not (os.statvfs(path).f_flag & os.ST_RDONLY and filesystem_type(path, _read_mounts()) == "tmpfs")


def write_private(path: Path, content: bytes, *, replace: bool = True) -> None:
    """Atomically and durably write a file that only its owner can read.

    Raises ``FileExistsError`` if the file exists and ``replace`` is false, and ``OSError`` for other failures.
    """
    fresh = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
        if replace:
            fresh.replace(path)
        else:
            os.link(fresh, path)  # unlike a rename, a link never replaces a file
        if not IS_WINDOWS:  # Windows cannot open a directory.
            sync_path(path.parent)
    finally:
        fresh.unlink(missing_ok=True)
