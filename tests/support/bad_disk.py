"""Disks that stall, slow down or fail for running processes. strace injects the faults, which needs root."""

import contextlib
import subprocess
from pathlib import Path

import psutil

from tests.waiting import until

SYNCS = "fsync,fdatasync,msync"
WRITES = f"{SYNCS},pwrite64"
"""SQLite uses ``pwrite64`` and ``pread64``. Unlike ``write`` and ``read``, they never affect a socket."""
FAULTS = {
    "syncs stall": (SYNCS, "delay_enter=3600s"),
    "hangs": (f"{WRITES},pread64", "delay_enter=3600s"),
    "syncs take 1 s": (SYNCS, "delay_enter=1s"),
    "syncs take 400 ms": (SYNCS, "delay_enter=400ms"),
    "fails": (WRITES, "error=EIO"),
    "is read-only": (WRITES, "error=EROFS"),
}
ERRORS = {"fails": "Input/output error", "is read-only": "Read-only file system"}
"""The faults that make calls fail, with the system's message."""


@contextlib.contextmanager
def bad_disk(fault, pids, directory):
    """Apply one of ``FAULTS`` to all threads of the processes. Fail unless it affects at least one call of each."""
    calls, effect = FAULTS[fault]
    traces = {pid: directory / f"disk-{pid}.trace" for pid in pids}
    with contextlib.ExitStack() as stack:
        for pid, trace in traces.items():
            options = ["-f", "-qq", "-e", "signal=none", "-e", f"trace={calls}", "-e", f"inject={calls}:{effect}"]
            tracer = stack.enter_context(subprocess.Popen(["strace", *options, "-o", trace, "-p", str(pid)]))
            stack.callback(tracer.terminate)  # It detaches, and the delayed calls proceed.
            until(lambda pid=pid: _is_traced(pid), "strace has attached")
        yield
    for pid, trace in traces.items():
        assert trace.read_text(), f"the fault {fault!r} has hit no call of process {pid}"


def _is_traced(pid):
    for thread in psutil.Process(pid).threads():
        with contextlib.suppress(OSError):  # The thread has exited.
            if "TracerPid:\t0\n" in Path(f"/proc/{pid}/task/{thread.id}/status").read_text():
                return False
    return True
