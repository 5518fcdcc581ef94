"""An installed app for the tests of threads, interruptions and logs. Variables select its options."""

import asyncio
import contextlib
import json
import logging
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

import blixard

state = {}


@contextlib.contextmanager
def lifespan():
    logging.basicConfig(filename="records")
    print("entering", os.getenv("PAY_KEY"))
    state["loop"] = asyncio.get_event_loop()
    with contextlib.closing(sqlite3.connect(":memory:")) as state["database"]:
        yield
    Path(f"exited-{os.getpid()}").touch()


@contextlib.asynccontextmanager
async def async_lifespan():
    if os.getenv("HANDLES_SIGNALS"):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
    with lifespan():
        yield


app = blixard.App(
    "shop",
    installed=True,
    lifespan=async_lifespan if os.getenv("ASYNC_LIFESPAN") else lifespan,
    main_thread={"True": True, "False": False}.get(os.getenv("MAIN_THREAD")),
)


@app.job
def pid():
    return os.getpid()


@app.job
def query():
    return state["database"].execute("SELECT 1").fetchone()[0]


@app.job
def sets_handler():
    signal.signal(signal.SIGALRM, print)
    return 1


@app.job
def runs_loop():
    return asyncio.get_event_loop().run_until_complete(asyncio.sleep(0, 1))


@app.job
async def on_loop():
    child = await asyncio.create_subprocess_exec(sys.executable, "-Sc", "raise SystemExit(1)")
    assert asyncio.get_running_loop() is state["loop"]
    assert threading.current_thread() is not threading.main_thread()
    return await child.wait()


@app.job
async def queries_on_loop():
    return query()


@app.job
def calls_loop():
    return asyncio.run_coroutine_threadsafe(on_loop(), state["loop"]).result()


@app.job
def hangs():
    try:
        print(subprocess.Popen(["sleep", "600"]).pid)
        while True:
            with contextlib.suppress(Exception):
                time.sleep(600)
    except blixard.JobInterrupted as error:
        time.sleep(0.2)  # The signal is not repeated.
        print("timed out:", error.timed_out)
        raise


@app.job
def polls():
    job = blixard.current_job()
    print(job.cancelled())
    while not job.cancelled():
        time.sleep(0.01)
    time.sleep(0.2)
    print("finished")


@app.job
def returns_late():
    from blixard.job.interruptions import get_interruption

    print("started")
    while get_interruption() is None:
        time.sleep(0.01)


@app.job
async def awaits():
    print("started")
    await asyncio.Event().wait()


@app.job
def wraps():
    return awaits()


@app.job
async def blocks_loop():
    hangs()


@app.job
async def converts():
    child = await asyncio.create_subprocess_exec("sleep", "600")
    print("started")
    await child.communicate()


def charge():
    print("started")
    while not Path("released").exists():
        time.sleep(0.01)
    Path("charged").touch()


@app.job
def charges():
    charge()


@app.job
async def charges_in_thread():
    try:
        await asyncio.to_thread(charge)
    finally:
        print("cancelled")


@app.job
def meddles():
    os.environ |= {"PROFILE": "tenant", "CHANGED": "job", "TZ": "AAA-3"}
    time.tzset()
    del os.environ["DELETED"]
    __import__("late")
    os.environ["LOADED"] = "job"
    os.chdir("/")
    raise ValueError("a bad row")


@app.job
async def meddles_on_loop():
    meddles()


@app.job
def inspects():
    names = ("PROFILE", "CHANGED", "DELETED", "LOADED", "UNLOADED")
    inherited = subprocess.check_output(["sh", "-c", "echo $" + ",$".join(names)], text=True).strip()
    return [str(Path.cwd()), time.localtime().tm_zone, ",".join(os.getenv(name, "") for name in names), inherited]


@app.job
def retries():
    raise blixard.RetryAfter(0)


@app.job
def noisy():
    print("half", end="")
    print(json.dumps({"severity": "ERROR"}), file=sys.stderr)
    print(" a line")
    subprocess.run(["bash", "-c", "echo from a subprocess"], check=True)
    sys.stdout.writelines(os.environ["PAY_KEY"])
    raise ValueError(os.environ["DATABASE_URL"])


@app.job(workflow=True)
def flow():
    return blixard.current_job().step("query", query) + sets_handler.submit().result()
