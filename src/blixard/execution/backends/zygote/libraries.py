"""Preload slow-to-import libraries once, in a process from which jobs are forked. See ../sandbox/DESIGN.md.

Only libraries installed in the worker's environment are loaded, never a job's own code. But a job chooses them, so they
are loaded with no more access than a job has.
"""

from __future__ import annotations

import contextlib
import functools
import os
import resource
import signal
import sys
import weakref
from collections.abc import Callable, Iterable, Sequence

from blixard.domain.rules.limits import MIB
from blixard.execution.backends.environment import SET_AT_IMPORT, base_environment, replace_environment
from blixard.execution.backends.fork_safety import OPENMP_MARK, ForkCheck, is_known_fork_safe
from blixard.execution.backends.generators import RandomStateMonitor, seed_generators
from blixard.execution.backends.import_hook import ImportHook
from blixard.execution.backends.sandbox import kernel, namespaces
from blixard.execution.backends.sandbox.identity import enter_user_namespace
from blixard.execution.backends.sandbox.plan import HOME, TEMPORARY, UNPRIVILEGED_ID, WORK
from blixard.execution.backends.sandbox.root import SHARED_MEMORY, RootBuilder
from blixard.execution.backends.zygote.import_inputs import is_repeatable
from blixard.execution.backends.zygote.memory import freeze_memory

LOAD_SECONDS = 60
MAX_LOADED_BYTES = 1024 * MIB
"""Memory limit for one process with preloaded libraries. All of its jobs share that memory."""
MAX_SHARE = 0.25
"""Memory limit for all such processes together, as a fraction of what the host or container has available."""
MAX_HOME_BYTES = MIB
"""Size limit for the files that libraries write to the home directory. Each job gets a copy of them."""
_ARROW_ALLOCATOR = "JE_ARROW_MALLOC_CONF"
_loaded: set[str] = set()
"""The top-level modules that this process's libraries have imported or tried to import."""
_home_files: dict[str, bytes | None] = {}
"""Contents of the files that the libraries wrote to the home directory, or None for a directory."""


class LibraryShadowed(Exception):
    """Raised if a job's module shadows a preloaded one, so that the job needs a process without these libraries."""


def next_preload_memory_limit(held: Iterable[int]) -> int:
    """Return the memory limit for another preloading process, given what the others hold. Raises ``OSError``."""
    from blixard.system.available_memory import available_mb  # Imported lazily: only needed here.

    others = sum(held)
    return min(MAX_LOADED_BYTES, int((available_mb() * MIB + others) * MAX_SHARE) - others)


def peak_rss_bytes() -> int:
    """Return this process's peak RSS in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def load_confined(names: Sequence[str], limit: int, *, network: bool) -> bool:
    """Import libraries with only a job's access, and return whether they are safe to fork.

    On failure, this process stays confined. Without ``network``, it permanently loses the host's network and can start
    only jobs that have no network grant.
    """
    try:
        restore = _confine(network=network, ignores_warnings=all(map(is_known_fork_safe, names)))
        kernel.die_with_parent(signal.SIGKILL)  # an import may hang forever
        return load_libraries(names, limit) and restore()
    except OSError:
        return False


def load_libraries(names: Sequence[str], limit: int = MAX_LOADED_BYTES) -> bool:
    """Import libraries in order. Return whether a fork's state is the same as if it had imported them itself.

    ``package:module`` means ``from package import module``.
    """
    traces, variables, check = _process_state(), dict(os.environ), ForkCheck()
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # a library may keep this stream
    # pandas loads pyarrow, whose allocator starts a background thread by default. The thread would not survive a fork,
    # and setns() requires a single-threaded process.
    os.environ[_ARROW_ALLOCATOR] = "background_thread:false"
    signal.alarm(LOAD_SECONDS)  # Let SIGALRM kill the process, since a hung library may never return to Python.
    try:
        with ImportHook(lambda name: _loaded.add(name.partition(".")[0])):
            if not all(map(_load_library, names)):
                return False
    except BaseException:  # noqa: BLE001 -- the job that imports the library reports the error
        return False
    finally:
        signal.alarm(0)
        os.environ.pop(_ARROW_ALLOCATOR, None)
    SET_AT_IMPORT.update({name: value for name, value in os.environ.items() if name not in variables})
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]  # noqa: SLF001 -- no public API
        finalizer.atexit = False  # a job's process exits anyway, so these finalizers would only cost time
    obstacle = check.find_fork_hazard(trust_native_code=all(map(is_known_fork_safe, names)))
    freeze_memory()
    is_unchanged = _process_state() == traces and variables.items() <= os.environ.items()
    return obstacle is None and is_unchanged and peak_rss_bytes() <= limit


def _load_library(name: str) -> bool:
    """Import a library. Return False if importing it in a job might have a different result."""
    package, _, module = name.partition(":")
    run_import = functools.partial(__import__, package, fromlist=[module] if module else [])
    if not is_known_fork_safe(name):
        return is_repeatable(run_import)
    with RandomStateMonitor():
        run_import()
    return True


def _process_state() -> tuple[object, ...]:
    """Return the state that a library might change but that jobs do not inherit."""
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    return handlers, os.getcwd(), sys.stdin, sys.stdout, sys.stderr


def _confine(*, network: bool, ignores_warnings: bool = False) -> Callable[[], bool]:
    """Confine this process to a sandboxed job's file system and privileges. Raises ``OSError``.

    Return a function that lifts the confinement, which must be called while the process is single-threaded. That
    function returns False if something was written that jobs would miss.
    """
    from blixard.execution.backends.sandbox import layout  # Imported lazily: other zygotes do not need it.

    namespaces.prefer_oom_kill()  # no job's memory limit applies during loading
    ids, variables = (os.geteuid(), os.getegid()), dict(os.environ)
    if not kernel.has_capability(kernel.CAP_SYS_ADMIN):
        enter_user_namespace(*ids)
    namespaces.isolate_from_host(network=network)  # a process can only re-enter a mount namespace that it owns
    mounts, root = os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC), os.open("/", os.O_PATH | os.O_CLOEXEC)
    kernel.unshare(kernel.CLONE_NEWNS)
    job = (UNPRIVILEGED_ID, UNPRIVILEGED_ID) if ids[0] == 0 else ids
    builder = RootBuilder(None)
    builder.open(MAX_LOADED_BYTES)
    builder.add_private(*job)
    builder.add_host_devices()
    builder.add_host_proc()
    binds = (*layout.system_binds(), *layout.interpreter_binds())
    builder.add_all(layout.generated_files(network=False), layout.system_links(), binds)
    builder.make_read_only()
    os.chroot(".")
    os.chdir(WORK)
    streams = os.dup(1), os.dup(2)
    captured, devnull = kernel.create_memfd("output", 0), os.open(os.devnull, os.O_WRONLY)
    os.dup2(captured, 1)
    os.dup2(devnull if ignores_warnings else captured, 2)  # e.g. matplotlib's font cache warning
    os.close(captured)
    os.close(devnull)
    os.setresgid(job[1], job[1], ids[1])  # the saved ID allows switching back, and is lost on exec
    os.setresuid(job[0], job[0], ids[0])
    replace_environment(base_environment(home=HOME, temporary=TEMPORARY, working_directory=WORK))
    initial_files = _list_scratch_files()  # includes a mount point if Python is installed under /tmp or /work

    def restore() -> bool:
        sys.stdout.flush()
        sys.stderr.flush()
        is_clean = _list_scratch_files() == initial_files and os.fstat(1).st_size == 0
        is_clean = _read_home() and is_clean
        os.setresuid(ids[0], ids[0], ids[0])
        os.setresgid(ids[1], ids[1], ids[1])
        kernel.prctl(kernel.PR_SET_DUMPABLE, 1)  # Changing the UID cleared this flag.
        kernel.enter_namespace(mounts, kernel.CLONE_NEWNS)
        os.fchdir(root)
        os.chroot(".")
        for number, stream in enumerate(streams, 1):
            os.dup2(stream, number)
        for descriptor in (mounts, root, *streams):
            os.close(descriptor)
        replace_environment(variables)
        return is_clean

    return restore


def _list_scratch_files() -> set[tuple[str, str]]:
    directories = WORK, TEMPORARY, SHARED_MEMORY
    return {(path, name) for path in directories for name in os.listdir(path) if not name.startswith(OPENMP_MARK)}


def _read_home() -> bool:
    """Record what the libraries wrote to the home directory. Return False if it cannot be copied to jobs."""
    left = MAX_HOME_BYTES
    for directory, directories, files in os.walk(HOME):
        _home_files[directory] = None
        if any(os.path.islink(os.path.join(directory, name)) for name in (*directories, *files)):
            return False
        for path in (os.path.join(directory, name) for name in files):
            left -= os.path.getsize(path)
            if left < 0 or not os.path.isfile(path) or os.access(path, os.X_OK, effective_ids=True):
                return False
            with open(path, "rb") as file:
                _home_files[path] = file.read()
    return True


def begin_job(code: str) -> None:
    """Prepare the preloaded libraries for the job whose code is in ``code``. Raises ``LibraryShadowed``."""
    if not _loaded:
        return
    own = {name.partition(".")[0] for name in os.listdir(code)} if os.path.isdir(code) else set()
    # Configuration such as matplotlibrc and ~/.config/matplotlib, which matplotlib reads on import.
    settings = {name.removesuffix("rc") for name in os.listdir() if name.endswith("rc")}
    with contextlib.suppress(OSError):
        settings.update(os.listdir(f"{HOME}/.config"))
    if hidden := (own | settings) & _loaded:
        raise LibraryShadowed(", ".join(sorted(hidden)))
    for path, content in _home_files.items():
        with contextlib.suppress(OSError):  # a granted host directory there may be read-only
            if content is None:
                os.makedirs(path, exist_ok=True)
            else:
                with open(path, "xb") as file:
                    file.write(content)
    seed_generators()
