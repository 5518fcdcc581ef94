"""Run Python's shutdown steps early, while the process can still send its last output and its result."""

from __future__ import annotations

import _io
import _thread
import atexit
import contextlib
import ctypes
import fcntl
import gc
import logging
import os
import select
import stat
import sys
import threading
import time
import types
import weakref
from collections.abc import Callable, Container, Iterable, Iterator
from typing import IO, Any, ParamSpec, TypeVar  # Jobs use arbitrary values.

from blixard.domain.job_io.log import format_log_message
from blixard.execution.backends.executor.import_files import list_open_files
from blixard.execution.backends.executor.messages import LEFT_DAEMON_THREAD
from blixard.execution.backends.leftover_processes import FINISH_SECONDS, format_killed_processes, has_exited
from blixard.system.descriptors import list_open_descriptors, read_path
from blixard.system.processes import list_children
from blixard.system.sessions import SessionTree

_write_buffers = ctypes.CDLL(None).fflush
_write_buffers.argtypes = (ctypes.c_void_p,)
_PLAIN = (_io.TextIOWrapper, _io.BufferedWriter, _io.BufferedRandom, _io.FileIO)
"""File types for which flushing is enough. Others write more data when they are closed."""
_CODE = (types.FunctionType, types.ModuleType, type)
OWN_HANDLERS = 2
"""The number of Python's own handlers: ``logging``'s exit handler and its handler of last resort."""
OWN_DESCRIPTORS = 5
"""File descriptors open before a job opens any: three standard streams, the channel, and the one that lists them."""
WATCHED_DESCRIPTORS = 16
STANDARD_ERROR = 2
NOTICE_SECONDS = 5.0
"""Delay after which a job reports that it is still waiting for its threads."""
_P = ParamSpec("_P")
_T = TypeVar("_T")


def finalize_process(
    code: str | None, known_modules: int, own_descriptors: int = OWN_DESCRIPTORS, *, adopter: int | None = None
) -> None:
    """Join threads, run exit handlers, release the globals of the job's modules, and let child processes finish.

    ``code`` is the directory of those modules; the first ``known_modules`` entries of ``sys.modules`` are skipped.
    ``adopter`` is the PID of the process that adopts the job's orphans. The checks are kept cheap, because most jobs
    leave nothing to do and a thorough one would copy pages shared with forks. An exception that interrupts the wait,
    such as ``SystemExit`` from a signal handler, propagates.
    """
    if _thread._count():  # noqa: SLF001 -- includes threads that were started without ``threading``
        _wait_for_threads()
    if atexit._ncallbacks() + len(logging._handlerList) > OWN_HANDLERS:  # type: ignore[attr-defined]  # noqa: SLF001
        atexit._run_exitfuncs()  # noqa: SLF001 -- no public API
    has_open_files = _has_open_files(own_descriptors)
    if has_open_files:
        gc.collect()  # Collect as Python does at exit, so that wrappers are closed before their underlying files.
    if _thread._count():  # noqa: SLF001 -- as above
        # Python would stop daemon threads; here they keep running, and fail once their modules are cleared.
        threading.excepthook = _ignore_error
    namespaces = _find_namespaces(code, len(sys.modules) - known_modules)
    for is_code in (False, True):  # Clear data first, since finalizers may need functions and classes.
        for namespace in namespaces:
            _clear_namespace(namespace, is_code=is_code)
        if has_open_files:
            gc.collect()
    if has_open_files:
        for file in _find_writers():
            _flush(file)
    flush_native()
    if running := _find_running_processes(_list_children() + (_find_adopted_children(adopter) if adopter else [])):
        _wait_for_children(running)


def run_exit_handlers() -> None:
    """Wait for all non-daemon threads and run the ``atexit`` handlers, which Python then does not repeat."""
    threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 -- no public API
    atexit._run_exitfuncs()  # noqa: SLF001 -- no public API


def _find_adopted_children(adopter: int) -> list[int]:
    """Return the adopter's children that belong to this job. In a VM, those of other jobs are in other cgroups."""
    if sys.platform == "darwin":  # Nothing adopts them, and ``_list_children`` includes them.
        return []
    others = [pid for pid in list_children(adopter) if pid != os.getpid()]
    return [pid for pid in others if _read_cgroup(pid) == _read_cgroup(os.getpid())]


def _read_cgroup(pid: int) -> bytes:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cgroup", "rb") as file:
        return file.read()
    return b""


def _find_running_processes(processes: list[int]) -> list[int]:
    """Return the processes still running, except ``multiprocessing``'s helpers, which exit with this process."""
    if not processes:
        return []
    tracker, server = (sys.modules.get(f"multiprocessing.{name}") for name in ("resource_tracker", "forkserver"))
    own = {
        getattr(getattr(tracker, "_resource_tracker", None), "_pid", None),
        getattr(getattr(server, "_forkserver", None), "_forkserver_pid", None),
    }
    return [pid for pid in processes if pid not in own and not has_exited(pid)]


def _list_children() -> list[int]:
    """Return this process's children. Most jobs have none, which waitid reports faster than /proc."""
    if sys.platform == "darwin":
        return SessionTree(os.getpid()).list_members()
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return []
    return list_children(os.getpid())


def _wait_for_children(running: list[int]) -> None:
    """Give child processes time to finish, and report the rest. Unlike a script's, a job's children are killed."""
    # subprocess._active holds the Popen objects that nothing else refers to.
    for process in getattr(sys.modules.get("subprocess"), "_active", None) or ():
        with contextlib.suppress(Exception):  # Python also ignores errors when closing files at exit
            process.stdin.close()
    until = time.monotonic() + FINISH_SECONDS
    if left := [pid for pid in running if not has_exited(pid, max(until - time.monotonic(), 0.0))]:
        sys.stderr.write(format_log_message(format_killed_processes(left)).decode())
        if sys.platform == "darwin":  # Once this process exits, its supervisor cannot find those in other sessions.
            SessionTree(os.getpid()).kill()


def _has_open_files(own_descriptors: int) -> bool:
    try:
        return len(list_open_descriptors()) > own_descriptors
    except OSError:  # too many open files, for example
        return True


def _wait_for_threads() -> None:
    """Wait for all non-daemon threads. If that takes long, explain the delay on stderr."""
    notice = threading.Timer(NOTICE_SECONDS, _report_waiting_threads)
    notice.daemon = True
    with contextlib.suppress(RuntimeError):  # the job has reached its thread limit
        notice.start()
    threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 -- no public API
    if notice.ident is not None:
        notice.cancel()
        notice.join()


def _report_waiting_threads() -> None:
    names = ", ".join(repr(thread.name) for thread in _other_threads() if not thread.daemon)
    sys.stderr.write(format_log_message(f"the job's code has returned; still waiting for its threads {names}").decode())


def _ignore_error(_: object) -> None:
    """Ignore a thread's exception. Replaces ``threading.excepthook``."""


def _find_namespaces(code: str | None, new: int) -> list[dict[str, Any]]:
    """Return the namespaces of ``__main__`` and of the job's modules among the last ``new`` imported."""
    found = [vars(sys.modules["__main__"])]
    for module in reversed(sys.modules.values()):
        if new <= 0 or code is None:
            break
        new -= 1
        if str(getattr(module, "__file__", "")).startswith(code + os.sep):
            found.append(vars(module))
    return found


def _clear_namespace(namespace: dict[str, Any], *, is_code: bool) -> None:
    """Remove either the functions, classes and modules (``is_code``) or everything else, newest first."""
    for name in reversed(list(namespace)):
        if name[:2] != "__" and issubclass(type(namespace.get(name)), _CODE) is is_code:
            namespace.pop(name, None)


class LeftoverCheck:
    """Checks whether a job left something in a reusable process that only exiting the process can complete."""

    def __init__(
        self,
        private: Iterable[str],
        kept: Container[str],
        is_own: Callable[[types.FrameType], bool],
        *,
        allows_readers: bool = False,
    ) -> None:
        """Start checking. The ``private`` directories are emptied after each job, except for the ``kept`` files.

        With ``allows_readers``, files in them may stay open for reading, as a model's mapped weights do.
        """
        self._allows_readers = allows_readers
        self._kept_files = kept
        self._private = tuple(directory + os.sep for directory in private)
        self._is_own = is_own
        self._has_handlers = False
        self._watch_free_descriptors()
        self._logs: list[weakref.ref[IO[Any]]] = []
        """Append-only log files, which may stay open for the next job."""
        self._register = atexit.register
        atexit.register = self._register_handler

    def _register_handler(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Callable[_P, _T]:
        """Wrap ``atexit.register`` to detect the job's own handlers. A library's handlers also cover later jobs."""
        self._has_handlers = self._has_handlers or self._is_own(sys._getframe(1))  # noqa: SLF001 -- for speed
        return self._register(function, *args, **kwargs)

    def find(self, known_threads: int) -> str | None:
        """Describe what the last job left behind. Return None if nothing, and all of its writes are flushed."""
        if self._has_handlers:
            return "the job registered exit handlers"
        threads = _thread._count()  # noqa: SLF001 -- includes threads that were started without ``threading``
        if threads and not all(thread.daemon for thread in _other_threads()):
            return "the job left a thread running"
        if threads > known_threads:
            return LEFT_DAEMON_THREAD
        if _find_running_processes(_list_children()):
            return "the job left a process running"
        return self._check_files()

    def _check_files(self) -> str | None:
        try:
            are_free = self._next.poll(0)
        except OSError:  # polling more file descriptors than RLIMIT_NOFILE allows
            return "the job's open file limit is too low"
        if any(number <= STANDARD_ERROR for number, _ in are_free):
            return "the job redirected its output"
        if are_free != self._are_free or not all(map(_is_open, self._logs)):
            self._watch_free_descriptors()
            files = list(_find_writers())
            if not all(map(self._is_log, files)) or self._has_open_private_files():
                return "the job left a file open"
            self._logs = [weakref.ref(file) for file in files]
        for log in self._logs:
            if (file := log()) is not None:
                _flush(file)
        return None

    def _watch_free_descriptors(self) -> None:
        """Watch the next free file descriptors, which is the cheapest way to detect files that a job opens.

        Several are watched, because a job may close its first file and leave others open.
        """
        number = first_free_descriptor()
        self._next = select.poll()
        for output in (1, STANDARD_ERROR):
            self._next.register(output, select.POLLIN)  # a file is always readable, and a pipe's write end never is
        for each in range(number, number + WATCHED_DESCRIPTORS):
            self._next.register(each, select.POLLHUP)  # macOS skips a descriptor without events.
        self._are_free = self._next.poll(0)

    def _has_open_private_files(self) -> bool:
        """Return whether any private file is open, even in C code. A database must be closed before it is moved."""
        paths = list_open_files(only_writable=self._allows_readers)
        return any(path not in self._kept_files and self._is_private(path) for path in paths)

    def _is_private(self, path: str) -> bool:
        """Return whether a file is in a private directory, and not in a grant that is mounted below one."""
        try:
            return any(path.startswith(each) and os.stat(path).st_dev == os.stat(each).st_dev for each in self._private)
        except OSError:  # the file was deleted
            return True

    def _is_log(self, file: IO[Any]) -> bool:
        descriptor = file.fileno()
        return (
            type(file) in _PLAIN
            and bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND)
            and not self._is_private(read_path(descriptor))
        )


def _other_threads() -> Iterator[threading.Thread]:
    return (thread for thread in threading.enumerate() if thread is not threading.main_thread())


def _find_writers() -> Iterator[IO[Any]]:
    """Yield the open Python objects that write to regular files."""
    for each in gc.get_objects():
        if _io._IOBase in type(each).__mro__:  # noqa: SLF001 -- isinstance would run code of proxy objects
            with contextlib.suppress(Exception):  # The class may be user-defined and raise anything.
                if each.writable() and stat.S_ISREG(os.fstat(each.fileno()).st_mode):
                    yield each


def _is_open(log: weakref.ref[IO[Any]]) -> bool:
    file = log()
    return file is not None and not file.closed


def _flush(file: IO[Any]) -> None:
    with contextlib.suppress(Exception):  # Python also ignores errors when closing files at exit
        file.flush()


def flush_native() -> None:
    """Flush the C library's stdio buffers."""
    _write_buffers(None)


def first_free_descriptor() -> int:
    """Return the lowest unused file descriptor."""
    number = os.dup(2)
    os.close(number)
    return number
