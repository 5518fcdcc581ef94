"""Check whether a fork of this process behaves like a process that imported the same modules itself."""

from __future__ import annotations

import _thread
import contextlib
import os
import re
import sys
import threading
import time
import warnings
from collections.abc import Collection, Iterator

from blixard.execution.backends.generators import has_generators
from blixard.system.processes import list_children

TESTED = frozenset(
    {"numpy", "pandas", "scipy", "matplotlib", "mpl_toolkits", "sklearn", "torch", "pyarrow"}
    | {"PIL", "lxml", "pydantic", "requests", "sqlalchemy"}
)
"""Libraries whose behavior after a fork is compared with plain Python in tests/counterparts/test_libraries.py."""
_NATIVE_PACKAGES = TESTED | (
    # Dependencies of these libraries and of Blixard.
    {"bottleneck", "charset_normalizer", "contourpy", "gmpy2", "greenlet", "kiwisolver", "markupsafe", "nvidia"}
    | {"numexpr", "optree", "psutil", "pydantic_core", "aiohttp", "frozenlist", "multidict", "propcache", "yarl"}
    | {"_cffi_backend", "cryptography", "httptools", "msgspec"}
    # Parsers and codecs.
    | {"_brotli", "jiter", "orjson", "regex", "rpds", "simplejson", "tokenizers", "ujson", "yaml", "zstandard"}
)
"""Packages whose native code is known to keep no random state that ``seed_generators`` misses."""
OPENMP_MARK = "__KMP_REGISTERED_LIB_"
"""Prefix of the per-process file in /dev/shm that LLVM's OpenMP uses to detect a second copy of itself."""
_RESTARTED_THREAD = "jemalloc_bg_thd"
"""jemalloc's background thread. Its fork handler lets the child work without it."""
_PF_EXITING = 0x4  # linux/sched.h
_PF_IO_WORKER = 0x10
"""Marks the kernel's threads for an io_uring, as in uvloop 0.20. A module's own ring is found as an open file."""
_EXIT_SECONDS = 1.0
_in_package = re.compile(r".*/(?:site|dist)-packages/([^/]+)").match


def is_known_fork_safe(module: str) -> bool:
    """Return whether ``package.module`` or ``package:module`` belongs to one of the ``TESTED`` libraries."""
    return re.split("[.:]", module)[0] in TESTED


class ForkCheck:
    """Compares the process's state with a snapshot taken on construction, before the modules were imported."""

    def __init__(self) -> None:
        self._files = _count_files()
        self._mappings = set(_list_mappings())

    def find_fork_hazard(self, *, trust_native_code: bool = False) -> str | None:
        """Describe a side effect of the imports that a fork would lose or share. Return None if there is none."""
        if _has_python_threads(()):
            return "started a thread"
        if _count_files() > self._files:
            return "left a file or connection open"
        return self.find_state_hazard(trust_native_code=trust_native_code)

    def find_state_hazard(
        self,
        *,
        trust_native_code: bool,
        restarted: Collection[threading.Thread] = (),
        generators: Collection[object] = (),
    ) -> str | None:
        """Like ``find_fork_hazard``, but ignore open files, and the threads and generators that the caller handles."""
        if _has_python_threads(restarted):
            return "started a thread"
        if list_children(os.getpid()):
            return "started a process"
        for mode, path in sorted(set(_list_mappings()) - self._mappings):
            if mode == "rw-s" and OPENMP_MARK not in path:
                return "mapped shared memory"
            if "x" in mode and ".so" in path and not (trust_native_code or _is_trusted_library(path)):
                return f"loaded native code whose state cannot be checked ({os.path.basename(path)})"
        if has_generators(generators):
            return "created a random number generator"
        return "started a native thread" if _has_persistent_threads(restarted) else None


def _has_python_threads(restarted: Collection[threading.Thread]) -> bool:
    for thread in threading.enumerate():
        if isinstance(thread, threading.Timer) and thread.finished.is_set():  # matplotlib does not join its timer.
            thread.join(_EXIT_SECONDS)
    return _thread._count() > len(restarted)  # noqa: SLF001 -- also counts threads started without ``threading``


def _count_files() -> int:
    """Return the number of open files and connections, excluding the inotify watch on the job's directories."""
    return sum(target != "anon_inode:inotify" for target in list_descriptors().values())


def list_descriptors() -> dict[int, str]:
    """Map each open file descriptor to its path, or to a name such as ``socket:[123]``."""
    targets = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            targets[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return targets


def _list_mappings() -> Iterator[tuple[str, str]]:
    """Yield the permissions and path of each mapped file. Anonymous shared memory has the path of /dev/zero."""
    with open("/proc/self/maps", encoding="utf-8", errors="replace") as maps:
        for line in maps:
            _, mode, _, _, _, *path = line.rstrip("\n").split(None, 5)
            if path:
                yield mode, path[0]


def _is_trusted_library(library: str) -> bool:
    """Return whether a shared library belongs to the system, the interpreter or one of ``_NATIVE_PACKAGES``."""
    if match := _in_package(library):
        # Wheels bundle their C libraries in NAME.libs. Modules built by mypyc are compiled from pure Python.
        return match[1].partition(".")[0] in _NATIVE_PACKAGES or match[1].endswith(".libs") or "__mypyc" in match[1]
    if os.path.basename(library).startswith(("libstdc++.", "libgcc_s.")):  # A newer compiler may be anywhere.
        return True
    return library.startswith(("/usr/", "/lib", f"{sys.base_prefix}/", f"{os.path.realpath(sys.base_prefix)}/"))


def _has_persistent_threads(restarted: Collection[threading.Thread]) -> bool:
    """Return whether the process has other threads that keep running across a fork.

    Thread pools such as OpenBLAS's stop before a fork and restart on demand. Any other thread would be missing in the
    child, which could wait for it forever.
    """
    if not _list_threads(restarted):
        return False
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # The job may have made it an error.
        child = os.fork()
    if child == 0:
        os._exit(0)
    with contextlib.suppress(ChildProcessError):  # a module may have set SIGCHLD to be ignored
        os.waitpid(child, 0)
    deadline = time.monotonic() + _EXIT_SECONDS
    while (threads := _list_threads(restarted)) and all(threads.values()) and time.monotonic() < deadline:
        time.sleep(0.001)  # a joined thread is listed until the kernel has removed it
    return bool(threads)


def _list_threads(ignored: Collection[threading.Thread]) -> dict[str, bool]:
    """Map the ID of every other thread to whether it is exiting."""
    threads = {}
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/stat", errors="replace") as file:
            head, _, fields = file.read().rpartition(")")
            if fields and not head.endswith(_RESTARTED_THREAD):
                flags = int(fields.split()[6])
                if not flags & _PF_IO_WORKER:
                    threads[thread] = bool(flags & _PF_EXITING)
    # The main thread's ID equals the PID, as seen in the PID namespace of /proc.
    threads.pop(os.readlink("/proc/self"), None)
    for each in ignored:
        threads.pop(str(each.native_id), None)
    return threads
