"""An installed app, which tests copy to ``shop.py``. Its jobs and the test communicate through files."""

import asyncio
import atexit
import contextlib
import functools
import logging
import os
import posix
import time
from pathlib import Path

import blixard

VERSION = 1
state = {}


def record(event):
    with Path("events").open("a") as file:
        file.write(f"{event} {posix.getpid()}\n")  # During an import, os.getpid() would prevent forking.


def exists(name):
    return Path(name).exists()


@contextlib.asynccontextmanager
async def lifespan():
    if exists("broken"):
        record("broken")
        raise ConnectionError("the database is down")
    logging.basicConfig(format="%(message)s")
    state["loop"] = asyncio.get_running_loop()
    atexit.register(record, "atexit")
    record("enter")
    print("printed by the lifespan")
    yield
    record("exit")


app = blixard.App("shop", installed=True, lifespan=lifespan)
sandboxed = blixard.App("untrusted")


def service(stopped):
    record("service")
    stopped.wait()


app.installation.services.append(service)


@app.on_submit
def add_header(headers):
    headers["origin"] = "web"


@app.middleware
def read_header(job):
    state[job.id] = job.headers.get("origin")
    yield


async def wait_for(name):
    while not exists(name):  # noqa: ASYNC110 -- nothing announces a file
        await asyncio.sleep(0.1)


@app.job
async def healthy(number, gate):
    print("start", number)
    record(gate)
    await wait_for(gate)
    logging.getLogger("shop").warning("end %d", number)
    job = blixard.current_job()
    assert (state["loop"], state[job.id]) == (asyncio.get_running_loop(), "web")
    return [number, job.attempt]


@app.job
def describe():
    return {
        "version": VERSION,
        "pid": os.getpid(),
        "home": os.environ["HOME"],
        "header": state[blixard.current_job().id],
    }


@app.job(grace=100)
async def awaits():
    try:
        await asyncio.Event().wait()
    finally:
        print("unwound")


@app.job(grace=100)
def polls():
    while not blixard.current_job().cancelled():
        time.sleep(0.02)
    print("unwound")


@app.job
def blocks():
    time.sleep(1000)


@app.job
def crashes():
    os._exit(9)


def decorate(function):
    return functools.wraps(function)(lambda: function())  # noqa: PLW0108 -- hides that it is a coroutine function


@app.job
@decorate
async def decorated():
    return state["loop"] is asyncio.get_running_loop()


@app.job
async def streams():
    yield 1
    yield blixard.current_job().wait_for("go")


@app.job
def double(number):
    return 2 * number


@sandboxed.job
def sees(path):
    return exists(path)


@app.job
def delegates():
    return [double.submit(2).result(), sees.submit(os.path.realpath("events")).result()]


@app.job(workflow=True)
def flow():
    first = double.submit(VERSION).result()
    record("waiting")
    blixard.current_job().wait_for("go")
    return [first, os.getpid()]


@app.job(workflow=True)
async def async_flow():
    return await (await double.submit_async(4)).result_async()


@app.job(workflow=True)
def diverges():
    if exists("diverged"):
        return "accepted"
    Path("diverged").touch()
    return blixard.current_job().wait_for("go")


class Trap:
    def __reduce__(self):
        return record, ("unpickled",)


def decline():
    record("declined")
    raise LookupError("declined", Trap())


@app.job
def catches():
    try:
        blixard.current_job().step("card", decline)
    except LookupError as error:
        blixard.current_job().sleep(0.01)
        return error.args[0]
