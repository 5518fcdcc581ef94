"""Handle processes that a job started but did not wait for: let them finish briefly, then report the rest."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Sequence

from blixard.execution.backends.linux import pidfd_open, pidfd_wait
from blixard.system.platforms import IS_MACOS
from blixard.system.processes import POLL_SECONDS, poll_for_exit

FINISH_SECONDS = 3.0
"""Time that a job's leftover processes, such as the last stage of a pipeline, get to finish."""
MAX_COMMAND = 80
"""Maximum number of characters shown of a leftover process's command line."""
MAX_NAMED = 5


def has_exited(pid: int, seconds: float = 0.0) -> bool:
    """Return whether a child process has exited, waiting up to ``seconds``."""
    if IS_MACOS:
        return poll_for_exit(pid, seconds)
    try:
        descriptor = pidfd_open(pid)
    except ProcessLookupError:
        return True
    except OSError:  # The kernel has no pidfds.
        return _poll_state(pid, seconds)
    try:
        return pidfd_wait(descriptor, seconds)
    finally:
        os.close(descriptor)


def _poll_state(pid: int, seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while _is_running(pid):
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def _is_running(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            after_name = file.read().rpartition(b") ")[2]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return not after_name.startswith((b"Z", b"X"))


def _describe_process(pid: int) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
        command = file.read().decode(errors="replace").replace("\0", " ").strip()
        return repr(command if len(command) <= MAX_COMMAND else f"{command[:MAX_COMMAND]}…")
    return f"process {pid}"


def format_killed_processes(pids: Sequence[int]) -> str:
    """Return the message that lists the processes killed because their job finished."""
    commands = ", ".join(map(_describe_process, pids[:MAX_NAMED]))
    more = f" and {len(pids) - MAX_NAMED} more" if len(pids) > MAX_NAMED else ""
    return (
        f"killed processes still running when the job finished: {commands}{more} (to let them finish, wait for them "
        "in the job)"
    )
