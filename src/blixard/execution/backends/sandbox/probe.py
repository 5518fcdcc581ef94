"""Check whether sandboxes work on this host by creating one.

``python -P -m blixard.execution.backends.sandbox.probe`` does so in a separate process, because only a single-threaded
process can fork a sandbox, and prints the obstacle as JSON. That process enforces its own timeout, because only it can
kill all the processes that it started.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType

import msgspec

from blixard.domain.rules.limits import MIB
from blixard.errors import NotSupportedHere
from blixard.execution.backends.linux import is_gvisor
from blixard.execution.backends.sandbox import kernel, layout, namespaces, seccomp
from blixard.execution.backends.sandbox.identity import gain_capabilities
from blixard.execution.backends.sandbox.kernel import die_with_parent
from blixard.execution.backends.sandbox.namespaces import SandboxFailed, format_setup_error
from blixard.execution.backends.sandbox.own_namespaces import (
    OwnNamespaces,
    enter_own_namespaces,
    find_needed_namespaces,
)
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID, ProcessLimits, SandboxPlan
from blixard.execution.backends.shortage import is_shortage
from blixard.execution.backends.zygote.kernel import become_subreaper, kill_descendants
from blixard.launch import module_command

PROBE_SECONDS = 60.0
START_SECONDS = 30.0
"""Extra time allowed for the probe's interpreter to start."""
PROBE_TRIES = 3
SHORTAGE_TRIES = 7
"""Tries during a shortage of resources. There are more, because the result is cached for the life of the process."""
INITIAL_BACKOFF_SECONDS = 0.2
"""The initial backoff, which doubles after each try."""
_UNPRIVILEGED = Path("/proc/sys/kernel/unprivileged_userns_clone")
_APPARMOR = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
_PROFILE = Path("/proc/self/attr/current")
_TO_CHANGE_USER = kernel.CAP_SETUID, kernel.CAP_SETGID
_UNNAMED = ("Invalid argument", "Operation not permitted")
"""How errors start that name no call. They come from changing user."""
_DENIED = ("Operation not permitted", "Permission denied", "Function not implemented")
_COUNT = Path("/proc/sys/user/max_user_namespaces")
_decode_obstacle: Callable[[bytes], str | None] = msgspec.json.Decoder(str | None).decode


@functools.cache
def probe() -> str | None:
    """Return why sandboxes do not work here and how to fix it, or None if they work. The first call blocks briefly."""
    if sys.platform != "linux":
        return "sandboxes require Linux; use a worker on Linux (see docs/how-to/containers.md)"
    command = module_command("blixard.execution.backends.sandbox.probe")
    for tries in itertools.count(1):
        try:
            done = subprocess.run(command, capture_output=True, timeout=PROBE_SECONDS + START_SECONDS, check=False)
            obstacle, limit = _decode_obstacle(done.stdout), 1
        except (OSError, subprocess.SubprocessError, msgspec.DecodeError) as error:
            obstacle, limit = f"the sandbox probe failed: {error}", PROBE_TRIES
        if obstacle is not None and is_shortage(obstacle) and not _is_set(_COUNT, "0"):
            limit = SHORTAGE_TRIES
        if tries >= limit:
            return obstacle
        time.sleep(INITIAL_BACKOFF_SECONDS * 2 ** (tries - 1))
    raise AssertionError("unreachable")


def probe_in_process() -> str | None:
    """Compute the result of ``probe`` by forking a sandbox from this process, which must be single-threaded."""
    first_error = gain_capabilities()
    try:
        plan = _build_probe_plan()
    except NotSupportedHere as error:
        return f"{error}; {error.hint}"
    reason = try_plan(plan) or _try_supervisor()
    if reason and reason.startswith(_UNNAMED) and first_error:
        reason = format_setup_error(first_error)
    return None if reason is None else f"{reason}; {suggest_fix(reason)}"


@contextlib.contextmanager
def kill_processes_on_exit(seconds: float) -> Iterator[None]:
    """Kill all processes started in this context on exit, even if this process is terminated or its parent exits.

    Raises ``TimeoutError`` after ``seconds`` or on SIGTERM.
    """

    def on_signal(number: int, _frame: FrameType | None) -> None:
        raise TimeoutError(
            f"terminated by signal {number}" if number == signal.SIGTERM else f"timed out after {seconds:g} s"
        )

    become_subreaper()
    for number in (signal.SIGALRM, signal.SIGTERM):
        signal.signal(number, on_signal)
    die_with_parent(signal.SIGTERM, os.getppid())
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        kill_descendants()


def _build_probe_plan() -> SandboxPlan:
    is_root = os.geteuid() == 0
    return SandboxPlan(
        binds=(*layout.system_binds(), *layout.interpreter_binds()),
        limits=ProcessLimits(disk=MIB, processes=16, open_files=64),
        host_uid=UNPRIVILEGED_ID if is_root else os.geteuid(),
        host_gid=UNPRIVILEGED_ID if is_root else os.getegid(),
        links=layout.system_links(),
        files=layout.generated_files(network=False),
        seccomp=seccomp.compile_filter(seccomp.host_architecture()),
    )


def try_plan(plan: SandboxPlan) -> str | None:
    """Run an empty job in the planned sandbox. Return the error message, or None."""
    return _try_in_child(lambda report: namespaces.enter_sandbox(plan, hold={report}))


def _try_supervisor() -> str | None:
    """Take the additional steps of the reusable supervisor that starts most jobs. Return the error message, or None."""
    ids = os.geteuid(), os.getegid()

    def supervise(_report: int) -> None:
        if flags:
            enter_own_namespaces(ids, network=False)
        own = OwnNamespaces(network=False)
        own.leave()
        own.restore()

    try:
        flags = find_needed_namespaces()
        return None if flags is None else _try_in_child(supervise, flags)
    except OSError as error:
        return format_setup_error(error)


def _try_in_child(step: Callable[[int], None], flags: int = 0) -> str | None:
    reading, writing = os.pipe()
    child = kernel.fork(flags) if flags else os.fork()
    if child == 0:
        os.dup2(writing, 2)
        _run_and_exit(step, writing)
    os.close(writing)
    with open(reading, encoding="utf-8", errors="replace") as stderr:
        messages = stderr.read().strip().splitlines()
    # Several processes may report. A broken pipe only means that another one has failed.
    causes = [message for message in messages if message != os.strerror(errno.EPIPE)]
    reason = ", ".join(dict.fromkeys(causes or messages))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return None if code == 0 else reason or f"the test job exited with code {code}"


def _run_and_exit(step: Callable[[int], None], writing: int) -> None:
    code = 1
    try:
        step(writing)
        code = 0
    except (SandboxFailed, OSError) as error:
        message = format_setup_error(error) if isinstance(error, OSError) else str(error)
        os.write(writing, f"{message}\n".encode())
    finally:
        os._exit(code)


def suggest_fix(reason: str) -> str:
    """Suggest a fix for a sandbox error, based on the kernel's settings and the container engine."""
    from blixard.execution.backends.sandbox.profiles import describe_container_fix, find_engine

    if is_gvisor():
        return "gVisor lacks kernel features that sandboxes need, so run the worker outside gVisor"
    if _is_set(_UNPRIVILEGED, "0"):
        return "allow user namespaces: sysctl -w kernel.unprivileged_userns_clone=1"
    if _is_set(_COUNT, "0"):
        return "allow user namespaces: sysctl -w user.max_user_namespaces=15000"
    engine, profile = find_engine(), _read_profile()
    # The restriction also applies to root, whose jobs are unprivileged.
    is_restricted = _is_set(_APPARMOR, "1") and profile in {"", "unconfined"}
    if is_restricted and engine is None:
        return (
            "AppArmor allows user namespaces only for programs with a profile "
            "(kernel.apparmor_restrict_unprivileged_userns), so run `blixard doctor --profile apparmor | sudo tee "
            "/etc/apparmor.d/blixard` and `sudo apparmor_parser --replace /etc/apparmor.d/blixard` (see "
            "docs/how-to/install.md)"
        )
    if os.geteuid() == 0 and reason.startswith(_UNNAMED) and not all(map(kernel.has_capability, _TO_CHANGE_USER)):
        return (
            "root cannot switch to another user here, and jobs must not run as root: start the worker as an ordinary "
            "user (docker run --user 1000), or give the container the SETUID and SETGID capabilities"
        )
    release = os.uname().release
    if "Function not implemented" in reason and [*map(int, re.findall(r"\d+", release)[:2])] < [5, 12]:
        return f"Linux 5.12 or later is required; this host runs {release}"
    if reason.startswith(("unshare", "mount")) or any(text in reason for text in _DENIED):
        return describe_container_fix(engine, has_apparmor=is_restricted or profile.endswith("(enforce)"))
    return "run `blixard doctor` on another host to compare"


def _read_profile() -> str:
    """Return the name and mode of this process's AppArmor profile."""
    try:
        return _PROFILE.read_text(encoding="utf-8").strip("\0\n ")
    except OSError:
        return ""


def _is_set(setting: Path, value: str) -> bool:
    try:
        return setting.read_text(encoding="ascii").strip() == value
    except OSError:
        return False


if __name__ == "__main__":
    with kill_processes_on_exit(PROBE_SECONDS):
        sys.stdout.buffer.write(msgspec.json.encode(probe_in_process()))
