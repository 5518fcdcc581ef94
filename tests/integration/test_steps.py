"""Durable steps of real jobs, and what a kill -9 of everything around them leaves."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import ProcessTree
from tests.waiting import PATIENCE, until

PROGRAM = """
import os, sys
import blixard

app = blixard.App("steps")

def note(line):
    with open(os.environ["NOTES"], "a") as file:
        file.write(line + "\\n")

def make(name):
    note(f"made {name}")
    return {"name": name, "pid": os.getpid()}

@app.job(
    isolation="minimal",
    retry=blixard.RetryPolicy(retries=2, delay=0, max_delay=0),
    env={"NOTES": os.environ.get("NOTES", "")},
)
def order(name):
    ctx = blixard.current_job()
    first = ctx.step("first", make, name)
    if ctx.attempt == 1:
        raise RuntimeError("the first attempt fails")
    ctx.sleep(0.3)
    answer = ctx.wait_for("approved", timeout=60)
    second = ctx.step("second", make, f"{name} {answer}")
    return [first["name"], second["name"], ctx.attempt]

if __name__ == "__main__":
    if sys.argv[1] == "submit":
        print(order.submit("a").id)
    elif sys.argv[1] == "signal":
        app.handle(sys.argv[2]).signal("approved", "yes")
    else:
        print(app.handle(sys.argv[2]).result(timeout=60))
"""


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "orders.py").write_text(PROGRAM)
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(tmp_path),
        "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data"),
        "NOTES": str(tmp_path / "notes"),
    }


def run(environment: dict[str, str], *words: str) -> str:
    done = subprocess.run(
        [sys.executable, "orders.py", *words],
        cwd=environment["HOME"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def notes(environment: dict[str, str]) -> list[str]:
    path = Path(environment["NOTES"])
    return path.read_text().splitlines() if path.exists() else []


def test_steps_sleep_and_signal_carry_a_job_over_its_attempts(environment: dict[str, str]) -> None:
    job_id = run(environment, "submit")
    run(environment, "signal", job_id)  # before the job waits for it
    assert run(environment, "result", job_id).startswith("['a', 'a yes', ")
    assert notes(environment) == ["made a", "made a yes"]


def test_a_kill_of_everything_repeats_no_step(environment: dict[str, str]) -> None:
    job_id = run(environment, "submit")
    waiter = subprocess.Popen(
        [sys.executable, "orders.py", "result", job_id],
        cwd=environment["HOME"],
        env=environment,
        start_new_session=True,
    )
    until(lambda: waits_for_signal(environment, job_id))
    os.killpg(waiter.pid, signal.SIGKILL)
    waiter.wait(PATIENCE)
    run(environment, "signal", job_id)
    assert run(environment, "result", job_id).startswith("['a', 'a yes', ")
    assert notes(environment) == ["made a", "made a yes"]


def waits_for_signal(environment: dict[str, str], job_id: str) -> bool:
    blixard = [sys.executable, "-m", "blixard", "why", job_id, "--json"]
    done = subprocess.run(blixard, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=True)
    return any(reason["code"] == "waits_for_signal" for reason in json.loads(done.stdout)["reasons"])


LOOP = """
import sys, time
import blixard

def batch(path):
    with open(path, "a", buffering=1) as file:
        print("begin", file=file)
        time.sleep(0.4)
        print("end", file=file)

@blixard.App("steps").job(isolation="minimal")
def backfill(path):
    for _ in range(1000):
        blixard.current_job().step("batch", batch, path)

if __name__ == "__main__":
    print(backfill.options(workflow=sys.argv[2] == "workflow").submit(sys.argv[1]).id)
"""


@pytest.mark.parametrize("kind", ["job", pytest.param("workflow", marks=pytest.mark.release)])
def test_a_shutdown_stops_a_loop_between_steps(environment, tmp_path, kind):
    (tmp_path / "orders.py").write_text(LOOP)
    job_id = run(environment, environment["NOTES"], kind)
    command = [sys.executable, "-m", "blixard"]
    with contextlib.closing(ProcessTree()) as processes:
        worker = processes.start([*command, "worker"], env=environment | {"BLIXARD_SERVER__SHUTDOWN_GRACE": "3s"})
        until(lambda: notes(environment))
        worker.terminate()
        worker.wait(PATIENCE)
    job = json.loads(subprocess.check_output([*command, "job", job_id, "--json"], env=environment))
    assert job["state"] == "pending"
    assert notes(environment) == ["begin", "end"] * len(job["steps"])
