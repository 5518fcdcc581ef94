"""Run a command under libfaketime."""

from pathlib import Path


def preload_faketime(*variables):
    """Return a command prefix. The ``faketime`` wrapper fails if a killed process with its PID has left a semaphore."""
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    return ["env", f"LD_PRELOAD={library}", "FAKETIME_DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1", *variables]
