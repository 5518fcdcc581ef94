"""Run a server and jobs of each kind. This runs inside gVisor, with only the wheel installed."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import wasmtime
from first_steps import run, serving
from waiting import PATIENCE, until

SLEEPER = 'setsid sleep 1000 & echo $$ $! >> "$0"; wait'


def blixard(*arguments, code=0, **options):
    done = run("blixard", *arguments, **options)
    assert done.returncode == code, done
    return done.stderr if code else done.stdout


def read_starts(name):
    return [line.split() for line in Path(name).read_text().splitlines()]


def start_sleeper(name, *options):
    """Start a job with a daemon, and return the ids of both processes."""
    Path(name).touch()
    blixard("submit", "--id", name, *options, "--", "sh", "-c", SLEEPER, Path(name).resolve())
    return until(lambda: read_starts(name))[0]


def wait_for_exit(pids):
    until(lambda: not any(Path("/proc", pid).exists() for pid in pids), f"the exit of {pids}")


def check_long_job():
    """The rescuer makes twenty passes meanwhile."""
    blixard("run", "--", "sh", "-c", 'echo $$ >> "$0"; sleep 4', Path("long").resolve())
    assert len(read_starts("long")) == 1


def check_functions():
    assert run("python", "demo.py").stdout == "7\n"
    assert run("python", "pipeline.py").stdout == "one, two, three\n"


def check_commands():
    assert "oops" in blixard("run", "--", "sh", "-c", "echo oops > /dev/stderr; exit 7", code=7)
    assert blixard("run", "--", "wc", "-c", stdin="x" * 300_000) == "300000\n"
    blixard("run", "--id", "files", "--input", "demo.py", "--", "sh", "-c", "mkdir -p out; cp demo.py out/copy")
    assert "copy" in blixard("artifacts", "files")


def check_cancel():
    pids = start_sleeper("cancelled")
    blixard("cancel", "cancelled")
    wait_for_exit(pids)


def check_timeout():
    done = run("blixard", "run", "--timeout", "1s", "--", "sleep", "1000")
    assert done.returncode == 124, done


def check_killed_job():
    pids = start_sleeper("killed")
    os.kill(int(pids[0]), signal.SIGKILL)
    blixard("wait", "killed", "--timeout", f"{PATIENCE}s", code=128 + signal.SIGKILL)
    wait_for_exit(pids)


def check_killed_worker():
    """The lease outlasts the wait, so only the released lock can restart the job."""
    pids = start_sleeper("rescued")
    (worker,) = json.loads(blixard("workers", "--json"))
    os.kill(int(worker["name"].rpartition("-")[2]), signal.SIGKILL)
    wait_for_exit(pids)
    until(lambda: len(read_starts("rescued")) == 2)
    blixard("cancel", "rescued")


def check_leftover_process():
    assert blixard("run", "--", "sh", "-c", "sleep 1000 & echo started") == "started\n"


def check_memory_limit():
    Path("large.py").write_text("import signal; data = b'x' * 300_000_000; signal.pause()")
    done = run("blixard", "run", "--memory", "64MB", "--timeout", "20s", "large.py")
    assert "memory limit" in done.stderr, done


def check_wasm():
    for body, timeout, code in (("nop", f"{PATIENCE}s", 0), ("(loop (br 0))", "1s", 124)):
        Path("job.wasm").write_bytes(wasmtime.wat2wasm(f'(module (func (export "_start") {body}))'))
        blixard("run", "--timeout", timeout, "job.wasm", code=code)


def check_refusal():
    error = blixard("run", "--isolation", "standard", "--", "true", code=2)
    assert "loopback interface" in error, error
    assert "outside gVisor" in error, error


if __name__ == "__main__":
    os.environ["BLIXARD_SANDBOX__DEFAULT_ISOLATION"] = "minimal"
    with serving(BLIXARD_MAINTENANCE__INTERVAL="0.2s", BLIXARD_LEASES__DURATION="10m"):
        for check in (
            check_long_job,
            check_functions,
            check_commands,
            check_cancel,
            check_timeout,
            check_wasm,
            check_refusal,
            check_killed_job,
            check_killed_worker,
            check_leftover_process,
            check_memory_limit,
        ):
            print(check.__name__, file=sys.stderr)
            check()
    print("done")
