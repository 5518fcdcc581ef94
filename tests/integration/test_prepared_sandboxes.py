"""A job cannot tell a sandbox that was prepared in advance from one that was built on demand."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.ordinary_user import CHECKOUT
from tests.support.host import words_for_user
from tests.support.sandbox_backend import backend, evaluate, place

__all__ = ["backend", "place"]
LOOK = """
import ctypes, fcntl, json, os, re, resource, signal, socket, struct

def ask(option):  # prctl
    answer = ctypes.c_int()
    return ctypes.CDLL(None).prctl(option, ctypes.byref(answer), 0, 0, 0), answer.value

def look(x):
    with open("/proc/self/status") as status:
        facts = {line.partition(":")[0]: line.partition(":")[2].split() for line in status}
    names = ("Uid", "Gid", "Groups", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp", "NSpid")
    said = {name: facts[name] for name in (*names, "Seccomp_filters", "SigIgn", "SigBlk", "SigCgt", "Threads")}
    with open("/proc/self/mountinfo") as mounts:
        # without the numbers of groups of mounts, and the name of the test's directory
        said["mounts"] = sorted(re.sub(r":\\d+|/tmp/tmp\\w+", "", " ".join(line.split()[3:])) for line in mounts)
    said["options"] = [ask(2), ask(3)[0], ask(27)[0]]  # signal at the parent's end, dumpable, securebits
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        said["loopback"] = fcntl.ioctl(sock, 0x8913, struct.pack("16s16x", b"lo")).hex()
    for name in ("net/fib_trie", "net/if_inet6", "cgroup", "timerslack_ns", "coredump_filter"):
        with open(f"/proc/self/{name}") as file:
            said[name] = file.read()
    for name in ("uid_map", "gid_map", "setgroups", "oom_score_adj"):
        with open(f"/proc/self/{name}") as file:
            said[name] = file.read().split()
    said["descriptors"] = sorted(os.listdir("/proc/self/fd"))
    said["processes"] = sorted(name for name in os.listdir("/proc") if name.isdigit())
    said["files"] = {place: sorted(os.listdir(place)) for place in ("/", "/tmp", "/work", "/home/job", "/dev")}
    said["files"]["/bundle"] = sorted({*os.listdir("/bundle")} - {"__pycache__"})  # later jobs have byte code there
    paths = ("/", "/tmp", "/work", "/home/job", "/dev/shm", "/bundle/jobs.py")
    said["modes"] = {path: oct(os.stat(path).st_mode) for path in paths}
    numbers = [getattr(resource, name) for name in dir(resource)
               if name.startswith("RLIMIT_") and name != "RLIMIT_DATA"]
    said["limits"] = list(map(resource.getrlimit, numbers))  # the memory limit counts what Python has mapped
    said["interfaces"] = socket.if_nameindex()
    said["place"] = [os.getcwd(), socket.gethostname(), os.getsid(0) == os.getpid(),
                     oct(os.umask(0o22)), os.getgroups()]
    said["environment"] = sorted(os.environ)
    return said
"""
RUN = """
import asyncio, json, sys, tempfile
from pathlib import Path
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from tests.conformance.backends.harness import Recorder

async def main():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        place = Path(name)
        for directory in ("scratch", "bundle"):
            (place / directory).mkdir()
        (place / "bundle/jobs.py").write_text(sys.argv[1])
        backend = SandboxBackend(BackendSettings(scratch=place / "scratch", slots=2))
        await backend.start()
        needs = JobRequirements(isolation=Isolation.STANDARD)
        spec = JobSpec(name="look", payload=FunctionPayload(function="jobs:look", bundle="code"), requirements=needs)
        said = {}

        async def run(number):
            ref = AttemptRef("default", f"job_{number}", 1)
            execution = Execution(ref=ref, spec=spec, arguments=b"[[1],{}]", blobs={"code": place / "bundle"})
            outcome = await backend.execute(execution, Recorder())
            assert outcome.result is not None, outcome
            said[number] = json.loads(bytes(outcome.result))

        for number in range(int(sys.argv[2])):  # all but the first are in sandboxes that were prepared before
            await run(number)
        await backend.stop()
        print(json.dumps(said))

asyncio.run(main())
"""


@pytest.mark.parametrize("user", ["root", "ordinary"])
def test_prepared_sandboxes_are_the_same_as_the_first(user: str) -> None:
    program = ("-c", RUN, LOOK, "5")
    words = [sys.executable, *program] if user == "root" else words_for_user(*program)
    done = subprocess.run(words, capture_output=True, cwd=CHECKOUT, timeout=110, check=False)
    assert done.returncode == 0, done.stderr.decode()[-3000:]
    first, *later = json.loads(done.stdout).values()
    assert later == [first] * 4


async def test_a_job_sees_no_mount_points_or_hosts_of_earlier_jobs(backend, place):
    look = f"[os.path.exists({str(place)!r}) and os.listdir({str(place)!r}), open('/etc/hosts').read()]"
    plain = await evaluate(backend, place, look)
    for name in ("first", "second"):
        (place / name).mkdir()
        for _ in range(3):
            assert await evaluate(backend, place, look, read=(str(place / name),)) == [[name], plain[1]]
    for name, other in (("first", "second"), ("second", "first")):
        _, hosts = await evaluate(backend, place, look, hosts=(f"{name}.invalid:443",))
        assert name in hosts
        assert other not in hosts
    assert await evaluate(backend, place, look) == plain


async def test_a_prepared_sandbox_sees_a_grant_that_was_replaced(backend, place):
    granted = place / "granted"
    pids = set()
    for number in range(5):
        granted.mkdir()
        (granted / str(number)).touch()
        pid, names = await evaluate(backend, place, f"os.getpid(), os.listdir('{granted}')", read=(str(granted),))
        assert names == [str(number)]
        assert pid not in pids
        pids.add(pid)
        granted.rename(place / f"old-{number}")
    granted.write_text("a file")
    assert await evaluate(backend, place, f"open('{granted}').read()", read=(str(granted),)) == "a file"


async def test_the_interpreter_stays_read_only_inside_a_writable_grant(backend, place):
    above = str(Path(sys.prefix).parent)
    look = f"[bool(os.statvfs(path).f_flag & os.ST_RDONLY) for path in {('/', above, sys.prefix)}]"
    assert await evaluate(backend, place, look, write=(above,)) == [True, False, True]


LATER_MOUNT = """
import asyncio, sys
from pathlib import Path
from blixard.execution.backends.sandbox import kernel

kernel.unshare(kernel.CLONE_NEWNS)
kernel.mount(None, "/", None, kernel.MS_REC | kernel.MS_PRIVATE)

from blixard.execution.backends.sandbox.backend import SandboxBackend
from tests.support.sandbox_backend import evaluate
from tests.support.sandbox_backend import settings_of

async def main(place):
    backend = SandboxBackend(settings_of(place))
    await backend.start()
    volume = place / "volume"
    volume.mkdir()
    for _ in range(3):
        await evaluate(backend, place, "0", read=(str(volume),))
    kernel.mount("tmpfs", str(volume), "tmpfs", 0)
    (volume / "new").touch()
    print(await evaluate(backend, place, f"os.listdir('{volume}')", read=(str(volume),)))
    await backend.stop()

asyncio.run(main(Path(sys.argv[1])))
"""


def test_a_grant_shows_a_later_mount_that_does_not_propagate(place):
    words = [sys.executable, "-c", LATER_MOUNT, str(place)]
    done = subprocess.run(words, capture_output=True, text=True, cwd=CHECKOUT, timeout=110, check=False)
    assert done.stdout == "['new']\n", done.stderr[-3000:]
