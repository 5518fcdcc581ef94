"""A helper program that inspects, changes and watches files inside a sandbox, and measures its resource usage.

The server runs this module's source with the sandbox's Python, so it may import only the standard library. It takes a
function name and a JSON object of keyword arguments, and prints each result as a line of JSON.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import re
import select
import stat
import struct
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

MAX_ENTRIES = 10_000
"""Maximum number of entries in a listing."""
SAMPLE_SECONDS = 0.2
CREATED, WRITTEN, REMOVED, RENAMED, CHANGED = (
    f"EVENT_TYPE_{name}" for name in ("CREATE", "WRITE", "REMOVE", "RENAME", "CHMOD")
)
IN_MODIFY, IN_ATTRIB, IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE = 0x2, 0x4, 0x40, 0x80, 0x100, 0x200
IN_ALL = IN_MODIFY | IN_ATTRIB | IN_MOVED_FROM | IN_MOVED_TO | IN_CREATE | IN_DELETE
IN_ISDIR = 0x40000000
KINDS = {
    IN_MODIFY: WRITTEN,
    IN_ATTRIB: CHANGED,
    IN_MOVED_FROM: RENAMED,
    IN_MOVED_TO: CREATED,
    IN_CREATE: CREATED,
    IN_DELETE: REMOVED,
}
UPLOAD = re.compile(r"\.file_\w+\.part")
"""The temporary name of a file that the server is still writing."""
UNNAMED = re.compile(r"#\d+")
"""The kernel reports files without a name (O_TMPFILE), such as large uploads, by their inode."""
METADATA = "user.e2b."
"""The prefix of the extended attributes that hold a file's metadata."""
HEAD = struct.Struct("iIII")


class HelperError(Exception):
    """An error with a Connect error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def to_text(path: str) -> str:
    return os.fsencode(path).decode(errors="replace")


def lookup_name(find: Callable[[int], Sequence[object]], number: int) -> str:
    """Return the name of a user or group, or its numeric id if it has no name."""
    try:
        name = str(find(number)[0])
    except KeyError:
        return str(number)
    return "user" if name == "job" else name


def describe(path: str) -> dict[str, object]:
    import grp
    import pwd

    found = os.lstat(path)
    entry: dict[str, object] = {
        "name": to_text(os.path.basename(path) or "/"),
        "type": "FILE_TYPE_DIRECTORY" if os.path.isdir(path) else "FILE_TYPE_FILE",
        "path": to_text(path),
        "size": str(found.st_size),
        "mode": stat.S_IMODE(found.st_mode),
        "permissions": stat.filemode(found.st_mode),
        "owner": lookup_name(pwd.getpwuid, found.st_uid),
        "group": lookup_name(grp.getgrgid, found.st_gid),
        "modifiedTime": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(found.st_mtime))
        + f".{found.st_mtime_ns % 10**9:09d}Z",
    }
    if stat.S_ISLNK(found.st_mode):
        entry |= {"symlinkTarget": to_text(os.path.realpath(path)), "isSymlink": True}
    with contextlib.suppress(OSError):  # a dangling link, or a file system without extended attributes
        if names := [name for name in os.listxattr(path) if name.startswith(METADATA)]:
            entry["metadata"] = {
                to_text(name[len(METADATA) :]): os.getxattr(path, name).decode(errors="replace") for name in names
            }
    return entry


def annotate(path: str, metadata: dict[str, str]) -> dict[str, object]:
    for name, value in metadata.items():
        try:
            os.setxattr(path, METADATA + name, value.encode())
        except OSError as error:
            raise HelperError("invalid_argument", f"{path} was written without metadata: {error.strerror}") from None
    return {}


def look(path: str) -> dict[str, object]:
    return {"entry": describe(path)}


def walk(path: str, depth: int) -> list[dict[str, object]]:
    """Return a directory's entries down to ``depth``, each subdirectory before its contents."""
    found = []
    for name in sorted(os.listdir(path)):
        inner = os.path.join(path, name)
        try:
            found.append(describe(inner))
            if depth > 1 and os.path.isdir(inner) and not os.path.islink(inner):
                found += walk(inner, depth - 1)
        except (FileNotFoundError, PermissionError):  # removed meanwhile, or inaccessible
            continue
        if len(found) > MAX_ENTRIES:
            raise HelperError("resource_exhausted", f"there are more than {MAX_ENTRIES} entries; list fewer at a time")
    return found


def entries(path: str, depth: int) -> dict[str, object]:
    return {"entries": walk(path, depth)}


def make(path: str) -> dict[str, object]:
    if os.path.isdir(path):
        raise HelperError("already_exists", f"{path} already exists")
    if os.path.lexists(path):
        raise HelperError("invalid_argument", f"{path} already exists, but is not a directory")
    make_directories(path)
    return look(path)


def make_directories(path: str) -> None:
    try:
        os.makedirs(path, exist_ok=True)
    except (FileExistsError, NotADirectoryError):
        raise HelperError("invalid_argument", f"{path}: a part of the path is a file, not a directory") from None


def move(source: str, destination: str) -> dict[str, object]:
    make_directories(os.path.dirname(destination))
    try:
        os.rename(source, destination)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        move_across_mounts(source, destination)
    return look(destination)


def move_across_mounts(source: str, destination: str) -> None:
    """Emulate ``os.rename`` across mounts, since E2B has one disk. ``shutil.move`` would move into a directory."""
    import pathlib
    import shutil

    status, parent = os.lstat(source), pathlib.Path(destination).parent.resolve()
    # The same directory is mounted at several paths, such as /workspace and /mnt/data.
    if os.path.lexists(destination) and os.path.samestat(status, os.lstat(destination)):
        return
    if any(os.path.samestat(status, ancestor.stat()) for ancestor in (parent, *parent.parents)):
        raise HelperError("invalid_argument", f"{source} cannot be moved into itself")
    is_directory = stat.S_ISDIR(status.st_mode)
    # On a VM's overlay, every file has another device number than its directory, and would count as a mount point.
    if (is_directory and os.path.ismount(source)) or not os.access(os.path.dirname(source), os.W_OK):
        raise HelperError("invalid_argument", f"{source} cannot be moved: it cannot be removed from its directory")
    remove = shutil.rmtree if is_directory else os.unlink
    part = str(parent / f".file_{os.urandom(8).hex()}.part")
    try:
        if is_directory:
            shutil.copytree(source, part, symlinks=True)
        else:
            shutil.copy2(source, part, follow_symlinks=False)
        os.rename(part, destination)
    except OSError as error:
        with contextlib.suppress(OSError):
            remove(part)
        problem = f"{source} cannot be moved to {destination}: {error.strerror or error}"
        raise HelperError("invalid_argument", problem) from None
    remove(source)


class DirectoryWatcher:
    """Watches a directory with inotify(7)."""

    def __init__(self, path: str, *, recursive: bool) -> None:
        self.top, self.recursive = path, recursive
        self.libc = ctypes.CDLL(None, use_errno=True)
        self.file = self.check(self.libc.inotify_init1(os.O_CLOEXEC))
        self.directories: dict[int, str] = {}
        self.known: set[str] = set()
        self.upload_cookie: int | None = None
        """Links the two events of the rename that completes an upload."""
        self.add(path)

    def check(self, result: int) -> int:
        """Return a system call's result, or raise ``OSError`` if it failed."""
        if result < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return result

    def add(self, directory: str) -> list[tuple[str, str]]:
        """Watch a directory, and return synthetic events for its current contents."""
        number = self.check(self.libc.inotify_add_watch(self.file, os.fsencode(directory), IN_ALL))
        self.directories[number] = directory
        found = []
        for entry in os.scandir(directory):
            if UPLOAD.fullmatch(entry.name):
                continue
            self.known.add(entry.path)
            found.append((entry.path, CREATED))
            with contextlib.suppress(FileNotFoundError):  # removed meanwhile
                if self.recursive and entry.is_dir(follow_symlinks=False):
                    found += self.add(entry.path)
                elif entry.is_file(follow_symlinks=False) and entry.stat().st_size:
                    found.append((entry.path, WRITTEN))
        return found

    def read(self) -> list[tuple[str, str]]:
        """Wait for events, and return them as ``(path, event type)`` pairs."""
        data, offset, found = os.read(self.file, 65536), 0, []
        while offset < len(data):
            number, mask, cookie, length = HEAD.unpack_from(data, offset)
            name = os.fsdecode(data[offset + HEAD.size : offset + HEAD.size + length].rstrip(b"\0"))
            offset += HEAD.size + length
            if UPLOAD.fullmatch(name):
                self.upload_cookie = cookie if mask == IN_MOVED_FROM else self.upload_cookie
            elif name and number in self.directories:
                path = os.path.join(self.directories[number], name)
                if not (UNNAMED.fullmatch(name) and mask & (IN_MODIFY | IN_ATTRIB) and path not in self.known):
                    found += self.explain(path, mask, is_upload=cookie == self.upload_cookie)
        return found

    def explain(self, path: str, mask: int, *, is_upload: bool) -> list[tuple[str, str]]:
        """Translate an inotify event into ``(path, event type)`` pairs."""
        if is_upload:  # Mimic E2B, which writes in place.
            found = [(path, WRITTEN)] if path in self.known else [(path, CREATED), (path, CHANGED), (path, WRITTEN)]
        else:
            found = [(path, kind) for bit, kind in KINDS.items() if mask & bit]
        if mask & (IN_DELETE | IN_MOVED_FROM):
            self.known.discard(path)
            if mask == IN_MOVED_FROM | IN_ISDIR:
                self.known = {other for other in self.known if not other.startswith(f"{path}/")}
        elif mask & (IN_CREATE | IN_MOVED_TO):
            self.known.add(path)
            if self.recursive and mask & IN_ISDIR:
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # removed or replaced meanwhile
                    found += self.add(path)
        return found


def watch(path: str, recursive: bool, include_entry: bool) -> NoReturn:
    """Print a line once the watch is active, then one per event until this process is killed.

    Input is echoed after all earlier events, so that a client that polls sees the changes that it has just made.
    """
    if not stat.S_ISDIR(os.stat(path).st_mode):
        raise HelperError("invalid_argument", f"{path} is not a directory")
    watcher = DirectoryWatcher(path, recursive=recursive)
    print("{}", flush=True)
    while True:
        marker = os.read(0, 4096).decode() if 0 in select.select([0, watcher.file], [], [])[0] else ""
        for changed, kind in watcher.read() if select.select([watcher.file], [], [], 0)[0] else ():
            event: dict[str, object] = {"name": to_text(os.path.relpath(changed, path)), "type": kind}
            if include_entry and kind not in (REMOVED, RENAMED):
                with contextlib.suppress(OSError):  # removed meanwhile
                    event["entry"] = describe(changed)
            print(json.dumps(event))
        print(marker, end="", flush=True)


def read_processes() -> tuple[float, int]:
    """Return the CPU seconds and resident bytes of all other processes."""
    ticks = pages = 0
    for pid in os.listdir("/proc"):
        if pid.isdecimal() and int(pid) != os.getpid():
            with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()
                ticks, pages = ticks + sum(map(int, fields[11:15])), pages + int(fields[21])
    return ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE")


def measure(directories: list[str]) -> dict[str, object]:
    """Return how many CPUs are busy, the memory in use, and the disk usage of the directories."""
    start, before, disk = time.monotonic(), read_processes()[0], 0
    for parent, _, names in (found for top in directories for found in os.walk(top)):
        for name in (".", *names):
            with contextlib.suppress(OSError):
                disk += os.lstat(os.path.join(parent, name)).st_blocks * 512
    time.sleep(SAMPLE_SECONDS)
    after, memory = read_processes()
    return {"cpus": max(0, after - before) / (time.monotonic() - start), "memory": memory, "disk": disk}


def main() -> None:
    # Argument types vary, hence Any.
    functions: dict[str, Callable[..., Any]] = {
        function.__name__: function for function in (look, entries, make, move, watch, annotate, measure)
    }
    try:
        result = functions[sys.argv[1]](**json.loads(sys.argv[2]))
    except HelperError as problem:
        result = {"code": problem.code, "message": str(problem)}
    except FileNotFoundError as error:
        result = {"code": "not_found", "message": f"{error.filename}: {error.strerror}"}
    except OSError as error:
        result = {"code": "invalid_argument", "message": f"{error.filename}: {error.strerror}"}
    print(json.dumps(result))


if __name__ == "__main__":
    main()
