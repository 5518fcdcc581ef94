"""Prefork the worker of a CLI command that is about to submit a job and wait for it.

Forking is faster than starting a new interpreter. The child inherits the modules that both need, and imports the rest
while the parent submits the job. This is safe only without other threads or an event loop; any other process spawns its
worker instead.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
import threading
from typing import NoReturn

lazy from blixard.core.services.core import preload_statements
lazy from blixard.domain.requirements import Isolation
lazy from blixard.execution.backends import linux
lazy from blixard.execution.worker.processes.process import PreforkedWorker

SHARED = (
    "blixard.infrastructure.factory",
    "blixard.core.services.control_plane",
    "blixard.core.services.jobs.job_commands",
    "blixard.core.services.jobs.submissions",
    "blixard.execution.worker.program",
    "concurrent.futures.thread",
)
"""Modules that both processes need, imported before the fork."""
OWN = (
    "blixard.execution.worker.gateways.local_gateway",
    "blixard.execution.worker.assembly",
    "blixard.execution.backends.process",
    "blixard.execution.backends.sandbox.backend",
    "blixard.core.storage.sqlite.database",
)
"""Modules that only the worker needs, imported while it waits for its configuration."""
_STARTED: list[PreforkedWorker] = []
"""The forked worker, until ``take_preforked`` returns it."""


def prefork_worker(
    expects: Isolation | None, *, is_command: bool = False, is_simple: bool = False, is_map: bool = False
) -> None:
    """Fork a worker for this process's next ``ChildWorker``. Does nothing if forking is not safe.

    ``is_command`` means that the job is a command. See ``WorkerProgramConfig`` for the other arguments.
    """
    if _STARTED or threading.active_count() > 1 or not _supports_pidfd():
        return
    for name in SHARED:
        importlib.import_module(name)

    preload_statements()
    reading, stdin_write = os.pipe()
    stderr_read, writing = os.pipe()
    gc.freeze()  # otherwise the child's first garbage collection triggers copy-on-write for all modules
    try:
        pid = os.fork()
    except OSError:  # `ChildWorker` will try again and report the error
        for descriptor in (reading, stdin_write, stderr_read, writing):
            os.close(descriptor)
        return
    if pid == 0:
        _run_child(reading, writing, expects, is_command=is_command, is_simple=is_simple, is_map=is_map)
    os.close(reading)
    os.close(writing)

    _STARTED.append(PreforkedWorker(pid, stdin_write, stderr_read))


def _supports_pidfd() -> bool:
    """Return whether an event loop can wait for a process to exit, which needs pidfds (Linux 5.3)."""
    if sys.platform != "linux":
        return False

    return linux.has_pidfds()


def has_preforked() -> bool:
    """Return whether a preforked worker is available."""
    return bool(_STARTED)


def take_preforked() -> PreforkedWorker | None:
    """Take ownership of the preforked worker, or return None if there is none."""
    return _STARTED.pop() if _STARTED else None


def discard_preforked() -> None:
    """Kill the preforked worker if it was not taken."""
    if (worker := take_preforked()) is not None:
        worker.discard()


def _run_child(
    reading: int, writing: int, expects: Isolation | None, *, is_command: bool, is_simple: bool, is_map: bool
) -> NoReturn:
    """Run the worker in the forked child, with ``reading`` as stdin and ``writing`` as stderr.

    All other inherited file descriptors are closed.
    """
    from blixard.execution.backends.processors import start_session
    from blixard.execution.backends.sandbox.kernel import close_all_except

    code = 125
    try:
        start_session()  # As in the respawner, only the parent should receive Ctrl-C.
        os.dup2(reading, 0)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        os.dup2(writing, 2)
        close_all_except({0, 1, 2})
        # Keep references: the parent may have opened these to replace closed streams, and finalizing them would close
        # our descriptors.
        _parents = sys.stdin, sys.stdout, sys.stderr
        sys.stdin, sys.stdout = os.fdopen(0, encoding="utf-8"), os.fdopen(1, "w", encoding="utf-8")
        sys.stderr = os.fdopen(2, "w", encoding="utf-8", errors="backslashreplace", buffering=1)
        if expects in {Isolation.MINIMAL, Isolation.STANDARD}:
            from blixard.execution.backends.zygote.early import prestart_zygote

            prestart_zygote(is_for_commands=is_command)
        for name in OWN:
            importlib.import_module(name)
        from blixard.execution.worker.program import main

        code = main(expects, is_simple=is_simple, is_map=is_map)
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else code
    finally:  # never return into the parent's code
        if (error := sys.exc_info()[1]) is not None:
            sys.excepthook(type(error), error, error.__traceback__)
        with contextlib.suppress(OSError, ValueError):
            sys.stderr.flush()
        os._exit(code)
