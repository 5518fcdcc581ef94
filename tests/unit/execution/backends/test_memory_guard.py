"""The memory guard measures real processes."""

import signal
import subprocess
import sys

import pytest

from blixard.execution.backends.zygote import memory_guard
from blixard.execution.backends.zygote.messages import MemoryRule

PROGRAM = """
import ctypes, pathlib, sys, threading, time
def hold():
    while "RssAnon" in pathlib.Path("/proc/self/status").read_text():
        time.sleep(0.01)
    data = b"x" * 40_000_000
    print("ready", flush=True)
    sys.stdin.read()
threading.Thread(target=hold).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@pytest.mark.parametrize("rule", [MemoryRule(16, limits_processes=True), MemoryRule(16, limits_processes=False)])
def test_process_without_its_main_thread(rule, monkeypatch):
    read = memory_guard._read_usage
    # The guard adds its own memory to the limit, and pytest has a lot.
    monkeypatch.setattr(memory_guard, "_read_usage", lambda path: {} if "self" in path else read(path))
    monkeypatch.setattr(memory_guard, "MIN_INTERVAL", 0)
    monkeypatch.setattr(memory_guard, "MAX_INTERVAL", 0)
    reports = []
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        guard = memory_guard.MemoryGuard(rule, lambda: [process.pid], reports.append)
        guard.check()
        guard.check()
    assert reports
    assert process.returncode == -signal.SIGKILL
