"""`blixard rerun ID --shell` for jobs in VMs: open a shell in an equivalent VM, inside the job's sandbox.

A placeholder program runs as the job, with its code, inputs, grants and limits. The guest agent starts the shell next
to it, with the same files, user, environment and cgroup. As for any job, changes to granted files are copied back when
it exits.
"""

from __future__ import annotations

import asyncio

from blixard.cli.local_vms import find_vm
from blixard.cli.output import note
from blixard.cli.shell.guest_terminal import run_in_guest
from blixard.cli.streams import write_error
from blixard.domain.outcome import Outcome
from blixard.execution.backends.contract import Execution, StopReason
from blixard.execution.worker.microvm import OwnedVmBackend
lazy from blixard.domain.job_io.job_call import JobCall
lazy from blixard.execution.backends.contract import OutputStream

FAILED = 125
WAITING = ("sleep", "infinity")
"""The placeholder command. The shell finds its process by this argv."""
PROGRAM = f"""
import os
os.environ["PYTHONPATH"] = os.path.dirname(os.path.abspath(__file__))
os.execvp("sleep", {list(WAITING)!r})
"""
"""The placeholder for a Python job, added to the job's code."""
ENTER_JOB_SANDBOX = r"""
import glob, os, sys, time
def find():
    for group in glob.glob("/sys/fs/cgroup/job-*"):
        for pid in open(group + "/cgroup.procs").read().split():
            if open(f"/proc/{pid}/cmdline").read() == "sleep\0infinity\0":
                return group, pid
end = time.monotonic() + 30
while (found := find()) is None:
    if time.monotonic() > end:
        sys.exit("the job's sandbox was not found in the VM")
    time.sleep(0.05)
group, pid = found
pairs = [pair.partition("=") for pair in open(f"/proc/{pid}/environ").read().split("\0") if pair]
environment = {name: value for name, _, value in pairs} | {"TERM": os.environ.get("TERM", "dumb")}
open(group + "/cgroup.procs", "w").write("0")
user = ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups", "--no-new-privs"]
shell = ["sh", "-c", "cd /work; if command -v bash >/dev/null; then exec bash -i; else exec sh -i; fi"]
os.execvpe("nsenter", ["nsenter", "--target", pid, "--mount", "--ipc", *user, *shell], environment)
"""


class _PlaceholderObserver:
    """Observes the placeholder: records when its VM has started and prints startup messages."""

    def __init__(self) -> None:
        self.is_started = asyncio.Event()

    def started(self, at: int) -> None:
        self.is_started.set()

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        write_error(data)

    def called(self, call: JobCall) -> None:
        return


async def run_vm_shell(backend: OwnedVmBackend, execution: Execution) -> int:
    """Run the shell attached to this terminal and return its exit code."""
    waiting = _PlaceholderObserver()
    job = asyncio.create_task(backend.execute(execution, waiting), name="shell placeholder job")
    starting = asyncio.create_task(waiting.is_started.wait(), name="start the shell's VM")
    try:
        await asyncio.wait({job, starting}, return_when=asyncio.FIRST_COMPLETED)
        if job.done():
            return _report_failure(job.result())
        (vm,) = backend.manager.list_vms()
        found = await find_vm(backend.manager.config.directory, vm.id)
        code = await run_in_guest(found.client, vm.id, ("python3", "-c", ENTER_JOB_SANDBOX), terminal=True)
        backend.interrupt(execution.ref, StopReason.CANCEL)
        await job  # Writable files are copied back here.
        return code
    finally:
        starting.cancel()
        job.cancel()
        await asyncio.gather(job, starting, return_exceptions=True)


def _report_failure(outcome: Outcome) -> int:
    reason = outcome.error.message if outcome.error is not None else "the VM did not start"
    note(f"error: failed to open the shell: {reason}")
    return FAILED
