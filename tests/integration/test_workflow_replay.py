"""A workflow cannot observe its suspension, at any isolation level or under ``inline``."""

import json
import os
import subprocess
import sys

import pytest

from blixard.execution.backends.executor.messages import WORKFLOW_EXITED
from tests.vm.leaser import CACHE as VM_CACHE
from tests.vm.leaser import default_image

PROGRAM = """
import asyncio, base64, contextlib, json, os, sys, threading, time, uuid
import blixard

app = blixard.App("probe")
job = blixard.current_job
LOCK = threading.Lock()

@app.job
def echo(value, seconds=0):
    time.sleep(seconds)
    return value

def cleans_up():
    with LOCK:
        try:
            job().step("prepare", int)
            while True:
                try:
                    return len(echo.submit(set("abcdef")).result())
                except BaseException:
                    print("caught")
        finally:
            print("finally")

def polls():
    child = echo.submit(1)
    while not child.done():
        time.sleep(0.01)
    return child.result()

async def times_out():
    try:
        return await asyncio.wait_for(echo.submit(1, 1.3).result_async(), 1)
    except TimeoutError:
        return "late"

def diverges():
    try:
        return echo.submit(uuid.uuid4().hex).result() and "same"
    except BaseException:
        return "caught"

def hides_secrets():
    def pay():
        print("declining")
        raise KeyError(os.environ["KEY"], "Basic " + base64.b64encode(f"me:{os.environ['KEY']}".encode()).decode())

    try:
        job().step("pay", pay)
    except KeyError as error:
        echo.submit(1).result()
        print("masked", str(error).count("*"))
    return job().step("thread", lambda: threading.current_thread() is threading.main_thread())

async def blocks():
    async def upload():
        print("uploading")
        await asyncio.sleep(0.3)
        process = await asyncio.create_subprocess_exec("echo", "sent", stdout=-1)
        return await asyncio.to_thread(bytes.decode, (await process.communicate())[0].strip())

    order, step = [], asyncio.create_task(job().step_async("upload", upload))
    endless = asyncio.create_task(job().step_async("endless", asyncio.Event().wait))
    await job().step_async("start", asyncio.sleep, 0)
    endless.cancel()
    asyncio.get_running_loop().call_soon(order.append, "other task")
    order.append(echo.submit(1).result())
    order.append(await step)
    return order

def continues():
    job().continue_as_new("is_large", job().step_options(retries=1).step("large", "x".__mul__, 10**6))

def is_large(text):
    return len(echo.submit(job().step("copy", str, text)).result())

async def paces():
    await echo.submit(1).result_async()
    print("pacing")
    await asyncio.sleep(1.1)

async def naps():
    from blixard.sdk.replay import scheduler

    scheduler.MAX_SLEEP_IN_PLACE = 11  # The heartbeat timeout is shorter, and must cover a slow start of the process.
    return await asyncio.sleep(11, "awake")

def loops():
    return sum(echo.options(isolation="minimal").submit(number).result() for number in range(40))

@app.job(workflow=True, secrets=["KEY"])
def flow(name, *args):
    return globals()[name](*args)

if __name__ == "__main__":
    from blixard.testing import inline

    options, seen = json.loads(sys.argv[1]), {}
    with contextlib.nullcontext() if options else inline(app):
        app.client.secrets.set("KEY", "sixteen-letters!")
        for name in sys.argv[2:]:
            run = flow.options(**options).submit(name)
            try:
                seen[name] = run.result()
            except blixard.JobFailed as error:
                seen[name] = error.error_type
                print(error, file=sys.stderr)
            for each in run.detail().attempts if options else ():
                print("attempt:", *(entry.data for entry in app.client.logs(run.id, attempt=each.attempt).entries))
    print(json.dumps(seen))
"""
EXPECTED = {
    "cleans_up": 6,
    "polls": 1,
    "times_out": "late",
    "diverges": "StepChanged",
    "hides_secrets": True,
    "blocks": [1, "other task", "sent"],
    "continues": 10**6,
    "paces": None,
}
release = pytest.mark.release


def probe(directory, options, names, slots=1):
    (directory / "probe.py").write_text(PROGRAM)
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "BLIXARD_STORAGE__DATA_DIR": str(directory / "data"),
        "BLIXARD_WORKER__SLOTS": str(slots),
    }
    if options.get("isolation") == "maximum":
        default_image()
        environment |= {"BLIXARD_VM__DIRECTORY": str(VM_CACHE), "BLIXARD_VM__DEFAULT_MEMORY": "256MiB"}
    command = [sys.executable, "probe.py", json.dumps(options), *names]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1]), done.stdout + done.stderr


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"isolation": "standard"},
        pytest.param({"isolation": "standard", "warm": True}, marks=release),
        pytest.param({"isolation": "standard", "warm": "fork"}, marks=release),
        pytest.param({"isolation": "minimal"}, marks=release),
        pytest.param({"isolation": "minimal", "warm": "fork"}, marks=release),
        pytest.param({"isolation": "maximum"}, marks=[release, pytest.mark.vm, pytest.mark.timeout(600)]),
    ],
    ids=lambda options: "-".join(map(str, options.values())) or "inline",
)
def test_suspension_is_invisible(tmp_path, options):
    seen, output = probe(tmp_path, options, EXPECTED)
    assert seen == EXPECTED | ({} if options else {"diverges": "same"}), output
    assert (output.count("finally"), output.count("caught"), output.count(WORKFLOW_EXITED)) == (1, 0, 0), output
    assert (output.count("declining"), output.count("uploading")) == (1, 1)
    assert output.count("pacing") == 1
    assert not options or "masked 40" in output


@pytest.mark.parametrize("slots", [pytest.param(1, marks=release), 2])
def test_a_loop_keeps_only_a_spare_slot(tmp_path, slots):
    seen, output = probe(tmp_path, {"isolation": "minimal"}, ["loops"], slots)
    assert seen == {"loops": 780}
    assert (output.count("attempt:") > 40) == (slots == 1)


def test_a_sleep_outlasts_the_heartbeat_timeout(tmp_path):
    seen, output = probe(tmp_path, {"heartbeat_timeout": 10}, ["naps"])
    assert seen == {"naps": "awake"}, output
    assert output.count("attempt:") == 1, "the workflow was suspended"
