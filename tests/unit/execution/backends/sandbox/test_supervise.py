"""The supervisor ends its sandbox when it gets the signal for its parent's death."""

import subprocess
import sys

from tests.waiting import PATIENCE

PROGRAM = f"""
import os, select, signal, socket
from blixard.execution.backends.sandbox.namespaces import KILL_NOW, _supervise

reading, writing = os.pipe()
if not (init := os.fork()):
    select.select([], [], [], {2 * PATIENCE})
    os._exit(0)
os.close(writing)
if not (job := os.fork()):  # As in a PID namespace, the job ends with init.
    has_init_ended, _, _ = select.select([reading], [], [], {PATIENCE})
    os._exit(7 if has_init_ended else 0)
reports = socket.socketpair()[0]
signal.pthread_sigmask(signal.SIG_BLOCK, [KILL_NOW])
signal.raise_signal(KILL_NOW)
_supervise(init, job, reports, {{reports.fileno()}}, ends_sandbox=True)
"""


def test_init_is_killed_with_the_parent():
    assert subprocess.run([sys.executable, "-c", PROGRAM], check=False).returncode == 7
