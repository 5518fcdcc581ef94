"""How a supervisor leaves its namespaces for those of a job and comes back, and the program of their first process."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys

import pytest

from blixard.execution.backends.sandbox.own_namespaces import open_program

PROGRAM = """
import json, os, signal, sys, time
from blixard.execution.backends.sandbox.own_namespaces import OwnNamespaces, \
find_needed_namespaces, enter_own_namespaces
from blixard.execution.backends.sandbox import kernel

def spaces():
    return {name: os.readlink(f"/proc/self/ns/{name}") for name in ("mnt", "ipc", "uts", "net")}

ids, flags = (os.geteuid(), os.getegid()), find_needed_namespaces()
if flags:
    pid = kernel.fork(flags)
    if pid:
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    enter_own_namespaces(ids, network=False)
home = OwnNamespaces(network=False)
if sys.argv[1] == "forked":
    home._program = None
before = spaces(), os.getcwd()
init = home.leave()
shared = [name for name, space in spaces().items() if space == before[0][name]]
job = os.fork()
if job == 0:
    orphan = os.fork()
    if orphan == 0:
        os._exit(0)
    os.kill(1, signal.SIGKILL)
    os._exit(os.getpid())
home.restore()
said = {"shared": shared, "job's number": os.waitstatus_to_exitcode(os.waitpid(job, 0)[1]),
    "is back": (spaces(), os.getcwd()) == before}
deadline = time.monotonic() + 30
while not flags:  # else it has another number here
    with open(f"/proc/{init}/status") as status:
        facts = dict(line.rstrip("\\n").split(":\\t", 1) for line in status)
    said["init"] = [facts["Uid"].split()[0], facts["CapEff"]]
    if said["init"][0] != "0" or time.monotonic() > deadline:  # it gives up its power by itself, while the job begins
        break
os.kill(init, signal.SIGKILL)
os.waitpid(init, 0)
print(json.dumps(said))
"""


@pytest.mark.parametrize("kind", ["program", "forked"])
@pytest.mark.sandboxed
def test_a_job_s_namespaces_have_a_powerless_first_process_and_home_is_as_before(kind: str) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, kind], capture_output=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr.decode()
    said = json.loads(done.stdout)
    if os.geteuid() == 0:
        assert said.pop("init") == ["65534", "0" * 16]
    assert said == {"shared": [], "job's number": 2, "is back": True}


def test_other_processors_have_no_such_program_and_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "riscv64")
    assert open_program.__wrapped__() is None
