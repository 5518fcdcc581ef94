"""Plan sandboxes for Wasm processes (empty root, no network, seccomp), and probe whether the host supports them."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from pathlib import Path

from blixard.domain.payload import Runtime
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.contract import BackendInfo, BackendSettings
from blixard.execution.backends.processors import CpuLimit
from blixard.execution.backends.sandbox import kernel, known_host, seccomp
from blixard.execution.backends.sandbox.identity import gain_capabilities
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID, BindMount, ProcessLimits, SandboxPlan
from blixard.execution.backends.sandbox.probe import (
    PROBE_SECONDS,
    PROBE_TRIES,
    START_SECONDS,
    kill_processes_on_exit,
    suggest_fix,
    try_plan,
)
from blixard.launch import module_command
from blixard.system.platforms import IS_MACOS

MAX_COMPILED_BYTES = 1024 * MIB
"""Size limit for the files that the compiler writes."""
COMPILER_PROCESSES = 512
"""Limit on the compiler's processes and threads. It starts one thread per core."""


@functools.cache
def _build_seccomp_filter() -> bytes:
    return seccomp.compile_filter(seccomp.host_architecture())


def plan_sandbox(settings: BackendSettings, binds: tuple[BindMount, ...], processors: CpuLimit) -> SandboxPlan:
    """Return the plan of a job's sandbox, which exposes no host files other than ``binds``."""
    disk = settings.disk_mb * MIB
    limits = ProcessLimits(
        disk=disk, processes=settings.processes, open_files=settings.open_files, processors=processors
    )
    return _build_plan(binds, limits)


def plan_compiler() -> SandboxPlan:
    """Return the plan of an empty sandbox for the compiler, which receives its two files already open."""
    return _build_plan((), ProcessLimits(disk=MAX_COMPILED_BYTES, processes=COMPILER_PROCESSES, open_files=256))


def mapped_owner(path: str) -> tuple[int, int] | None:
    """Return a file's owner if the worker is privileged and its jobs run as another user, otherwise None."""
    if not _is_privileged():
        return None
    found = Path(path).stat()
    return found.st_uid, found.st_gid


def probe(cache_dir: Path | None = None) -> BackendInfo:
    """Return the isolation levels that this host supports, by creating a sandbox.

    A success is cached in the directory ``cache_dir``; see ``known_host``.
    """
    if IS_MACOS:
        reasons = dict.fromkeys((Isolation.MINIMAL, Isolation.STANDARD), "Wasm jobs require Linux; use a Linux worker")
        return BackendInfo(name="wasm", runtimes=frozenset(), isolations=frozenset(), missing=reasons)
    fault = None
    if not known_host.is_known_to_work(cache_dir, "wasm"):
        fault = _try_sandbox()
        if fault is None:
            known_host.record_success(cache_dir, "wasm")
    isolations = {Isolation.MINIMAL} if fault else {Isolation.MINIMAL, Isolation.STANDARD}
    missing = {} if fault is None else {Isolation.STANDARD: f"cannot create a sandbox on this host: {fault}"}
    notes = (
        "minimal: disk_mb limits each file, not the total size of a job's files",
        "memory_mb limits the module's own memory; runtime memory (tables, buffers) is not included",
    )
    return BackendInfo(
        name="wasm", runtimes=frozenset({Runtime.WASM}), isolations=frozenset(isolations), missing=missing, notes=notes
    )


def _build_plan(binds: tuple[BindMount, ...], limits: ProcessLimits) -> SandboxPlan:
    uid, gid = (UNPRIVILEGED_ID, UNPRIVILEGED_ID) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    return SandboxPlan(
        binds=binds,
        limits=limits,
        host_uid=uid,
        host_gid=gid,
        seccomp=_build_seccomp_filter(),
        is_bare=True,
    )


@functools.cache
def _is_privileged() -> bool:
    return kernel.has_capability(kernel.CAP_SYS_ADMIN)


def _try_sandbox() -> str | None:
    """Create a sandbox in a separate process. Return the error message, or None."""
    command = module_command("blixard.execution.backends.wasm.confinement")
    reason = ""
    for _ in range(PROBE_TRIES):
        try:
            tried = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=PROBE_SECONDS + START_SECONDS,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
            continue
        if tried.returncode == 0:
            return None
        reason = tried.stderr.decode(errors="replace").strip() or f"the probe exited with code {tried.returncode}"
        if tried.returncode > 0:  # Retry only if the probe was killed by a signal.
            break
    return reason


def main() -> int:
    """Create an empty sandbox, and print the error if that fails."""
    with kill_processes_on_exit(PROBE_SECONDS):
        try:
            gain_capabilities()
            reason = try_plan(plan_compiler())
        except OSError as error:
            reason = str(error)
    sys.stderr.write(f"{reason}; {suggest_fix(reason)}" if reason else "")
    return 0 if reason is None else 1


if __name__ == "__main__":
    sys.exit(main())
