"""What jobs cost the kernel, counted by strace: these figures do not depend on the machine."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.support.processes import descendants

PROGRAM = """
import asyncio, sys
from pathlib import Path
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.process import ProcessBackend
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from tests.conformance.backends.harness import Recorder

async def main():
    for make, isolation in (ProcessBackend, Isolation.MINIMAL), (SandboxBackend, Isolation.STANDARD):
        backend = make(BackendSettings(scratch=Path(sys.argv[1]), slots=1))
        await backend.start()
        function, command = FunctionPayload(function="os:getpid"), CommandPayload(argv=("true",))
        for payload, arguments, warm in (function, b"[[],{}]", sys.argv[3] or False), (command, b"[]", False):
            spec = JobSpec(name="job", payload=payload, requirements=JobRequirements(isolation=isolation), warm=warm)
            execution = Execution(ref=AttemptRef("default", spec.name, 1), spec=spec, arguments=arguments)
            for _ in range(int(sys.argv[2]) if arguments == b"[[],{}]" else 1):
                outcome = await backend.execute(execution, Recorder())
                print(isolation, type(payload).__name__, outcome.kind, outcome.error)
        await backend.stop()

asyncio.run(main())
"""


def trace_calls(*options: str, functions: int = 1, warm: str = "") -> tuple[str, list[str]]:
    """Run functions and a command at each isolation; return what was said and the traced calls."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as place:  # a sandbox has a /tmp for itself
        trace, scratch = Path(place, "trace"), Path(place, "scratch")
        scratch.mkdir()
        words = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", str(trace), *options, sys.executable, "-c", PROGRAM]
        path = os.pathsep.join([str(Path.cwd()), os.environ.get("PYTHONPATH", "")])
        environment = {**os.environ, "PYTHONPATH": path}
        tracer = subprocess.Popen(
            [*words, str(scratch), str(functions), warm], stdout=subprocess.PIPE, text=True, env=environment
        )
        try:
            said, _ = tracer.communicate(timeout=60)
        finally:  # if it takes too long: strace lets go of what it traces when it is killed
            for process in descendants(tracer.pid):
                process.kill()
            tracer.wait()
        assert tracer.returncode == 0, said
        lines = [
            line for line in trace.read_text().splitlines() if "CLONE_THREAD" not in line
        ]  # how many there are is chance
        return said, lines


def count_calls(*options: str, functions: int = 1, warm: str = "") -> tuple[str, Counter[str]]:
    said, lines = trace_calls(*options, functions=functions, warm=warm)
    return said, Counter(re.findall(r"^\d+ +(\w+)\(", "\n".join(lines), re.MULTILINE))


def test_a_supervisor_reads_nothing_in_a_job_s_root():
    said, lines = trace_calls("-e", "trace=%file,setns,sendmsg", functions=2)
    assert said.count("completed None") == 6, said
    supervisor = next(line.split()[0] for line in lines if "pid_for_children" in line)
    own = "\n".join(line for line in lines if line.split()[0] == supervisor)
    visits = re.findall(r"pivot_root\(.*?chroot\(", own, re.DOTALL)
    assert len(visits) == 3
    for visit in visits:
        assert set(re.findall(r'"(.*?)"', visit)) == {".", "/", "/work"}
        assert "sendmsg" not in visit, "the job must start only after the supervisor has left"


def test_closing_descriptors_costs_no_call_for_each_possible_number() -> None:
    """As Python does it that was built against a C library before 2.34, or where a container's filter refuses the
    call."""
    said, calls = count_calls("-e", "trace=close,close_range", "-e", "inject=close_range:error=ENOSYS")
    assert said.count("completed None") == 4, said
    assert calls["close_range"] > 0
    assert calls["close"] < 20_000


def test_a_forked_call_closes_its_descriptors_in_few_calls():
    # No error is injected here: strace would change the call's number, for which the job's filter kills it.
    said, calls = count_calls("-e", "trace=close", warm="fork")
    assert said.count("completed None") == 4, said
    assert calls["close"] < 20_000


def test_a_sandboxed_function_costs_two_forks_and_few_mounts() -> None:
    """Its init, a program of 300 bytes, and its own process. A supervisor is there already; each further copy of Python
    would cost half as much again.
    """
    options = ("-e", "trace=clone,clone3,fork,vfork,execve,execveat,mount,open_tree,unshare")
    # One sandbox is prepared in advance, so compare two runs.
    few, many = (count_calls(*options, functions=functions)[1] for functions in (3, 7))
    more = {name: (many[name] - few[name]) / 4 for name in many}
    assert more["clone"] + more.get("clone3", 0) + more.get("fork", 0) + more.get("vfork", 0) == 2, more
    assert more["execve"] + more.get("execveat", 0) == 1, more  # the init program: the function itself runs in a fork
    most = 30 if os.geteuid() == 0 else 50  # only root may prepare what the sandboxes of a worker have in common
    assert more["mount"] + more["open_tree"] <= most, more
