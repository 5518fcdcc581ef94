"""Hosts whose system call filter rules out sandboxes. tests/counterparts/deploy repeats this in real containers."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys

import httpx
import pytest

from blixard.execution.backends.sandbox.profiles import SANDBOX_CALLS
from tests.ports import hold_ports
from tests.support.host import words_for_user
from tests.support.processes import ROOT, Daemon, answers, run
from tests.waiting import until_async

RESTRICTED = ("-m", "tests.support.restricted")
PYTHON = (sys.executable, *RESTRICTED, "unshare")
BLIXARD = (*PYTHON, "-m", "blixard")
SETTING = "BLIXARD_SANDBOX__DEFAULT_ISOLATION"
ADVICE = ("unshare: Operation not permitted", "blixard doctor --profile seccomp", f"{SETTING}=minimal")


@pytest.fixture(autouse=True)
def _data_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "data"))


async def test_first_job_names_cause_and_fixes():
    code, out, err = await run([*BLIXARD, "run", "--", "echo", "ran"])
    assert (code, out) == (2, "")
    assert all(text in err for text in ADVICE), err


@pytest.mark.parametrize("flags", [[], ["--isolation", "minimal"]])
async def test_packages_need_other_advice(flags, monkeypatch):
    monkeypatch.setenv(SETTING, "minimal")
    code, _, err = await run([*BLIXARD, "run", *flags, "--with", "six", "--", "true"])
    assert (code, "packages in the worker's Python" in err) == (2, True), err


async def test_first_job_on_a_local_server(tmp_path):
    server = Daemon(tmp_path / "server.log")
    (inputs := tmp_path / "inputs").write_text("1\n")
    (script := tmp_path / "job.py").write_text("def job(line): pass")
    try:
        await server.spawn([*BLIXARD, "serve", "--port", "0"], ready="listening on")
        await until_async(lambda: "opened session" in server.log)
        commands = (["run", "--", "true"], ["map", f"{script}:job", inputs])
        for code, _, err in await asyncio.gather(*(run([*BLIXARD, *command]) for command in commands)):
            assert (code, [text for text in ADVICE if text not in err]) == (2, []), err
        await run([*BLIXARD, "token", "create", "pool", "--role", "worker"])  # Other hosts may now send workers.
        await run([*BLIXARD, "submit", "--id", "kept", "--", "true"])
        code, _, err = await run([*BLIXARD, "wait", "kept", "--timeout", "1s"])
        assert (code, ADVICE[0] in err) == (124, True), err
    finally:
        await server.stop()


TRUSTED = """
import blixard
app = blixard.App("trusted")
@app.job
def child(): return "ran"
@app.job(workflow=True)
def parent(): return child.submit().result()
if __name__ == "__main__":
    print(parent.submit().result())
    try:
        with blixard.Executor(isolation="standard") as pool:
            pool.submit(child).result()
    except blixard.BlixardError as error:
        print(type(error).__name__)
"""


async def test_trusted_code_runs(monkeypatch, tmp_path):
    monkeypatch.setenv(SETTING, "minimal")
    assert await run([*BLIXARD, "run", "--", "echo", "ran"]) == (0, "ran\n", "")
    (tmp_path / "trusted.py").write_text(TRUSTED)
    _, out, err = await run([*PYTHON, tmp_path / "trusted.py"])
    assert out == "ran\nNotSupportedHere\n", err


async def test_require():
    code, _, err = await run([*BLIXARD, "worker", "--require", "standard"])
    *_, last = map(json.loads, err.splitlines())
    assert (code, last["level"]) == (2, "error")
    assert ADVICE[0] in last["event"]
    assert ADVICE[1] in last["hint"]


async def test_worker_without_sandboxes(tmp_path):
    server, worker, waiter, capable = daemons = [Daemon(tmp_path / f"{number}.log") for number in range(4)]
    with hold_ports() as port:

        def probe(name):
            return httpx.get(
                f"http://127.0.0.1:{port + 1}/api/v1/health/{name}", trust_env=False, timeout=60
            ).status_code

        try:
            environment = os.environ | {"BLIXARD_WORKER__HEALTH_PORT": str(port + 1)}
            await worker.spawn([*BLIXARD, "worker", "--server", f"http://127.0.0.1:{port}"], env=environment)
            await until_async(lambda: answers(port + 1))
            assert (probe("live"), probe("ready"), probe("other")) == (200, 503, 404)
            await server.spawn([*BLIXARD, "serve", "--no-worker", "--port", str(port)], ready="listening on")
            await until_async(lambda: probe("ready") == 200)
            await run([*BLIXARD, "submit", "--id", "first", "--", "true"])
            _, why, _ = await run([*BLIXARD, "why", "first"])
            assert all(text in why for text in ADVICE), why
            await waiter.spawn([*BLIXARD, "wait", "first"])
            await until_async(lambda: all(text in waiter.log for text in ADVICE))
            await capable.spawn([sys.executable, "-m", "blixard", "worker", "--type", "process"])
            assert await waiter.process.wait() == 0
            assert waiter.log.count(ADVICE[0]) == 1
            assert await capable.stop() == 0
            code, _, fatal = await run([*BLIXARD, "serve", "--port", str(port)])
            assert (code, json.loads(fatal)["level"]) == (2, "error")
            assert (await worker.stop(), await server.stop()) == (0, 0)
        finally:
            for daemon in reversed(daemons):
                await daemon.stop(signal.SIGKILL)
    events = " ".join(json.loads(line)["event"] for line in (worker.log + server.log).splitlines())
    assert all(text in events for text in (*ADVICE[:2], "running jobs for", "data directory"))


PROBE_THEN_JOB = """
import pathlib, sys, tempfile
from blixard.cli.main import run_command_line
from blixard.execution.backends.sandbox.probe import probe
if probe():
    sys.exit(probe())
with tempfile.TemporaryDirectory() as directory:
    pathlib.Path(directory, "job.py").write_text("print('ran')")
    run_command_line(["--data-dir", f"{directory}/data", "run", f"{directory}/job.py"])
"""


@pytest.mark.parametrize("is_ordinary", [True, pytest.param(False, marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "call", [c if c in {"clone", "setns"} else pytest.param(c, marks=pytest.mark.release) for c in SANDBOX_CALLS]
)
def test_probe_names_the_call_or_jobs_work(call, is_ordinary):
    command = [*(words_for_user() if is_ordinary else [sys.executable]), *RESTRICTED, call, "-c", PROBE_THEN_JOB]
    done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if is_ordinary or done.stdout != "ran\n":  # root has fallbacks
        cause, _, fix = done.stderr.partition("; ")
        assert call.removesuffix("2") in cause
        assert ADVICE[1] in fix
