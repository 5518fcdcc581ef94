"""The same tasks for Celery and for Blixard, with the options that the migration guide calls equivalent.

The variable ``SYSTEM`` selects one. As a program, it runs the tasks and saves their results.
"""

import asyncio
import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
import time
from decimal import Decimal
from pathlib import Path

IS_CELERY = os.environ["SYSTEM"] == "celery"
if IS_CELERY:
    import celery

    for name in ("outgoing", "messages", "results"):
        Path(name).mkdir(exist_ok=True)
    app = celery.Celery("compared", broker="filesystem://", backend=f"file://{Path.cwd()}/results")
    folders = {"data_folder_in": "messages", "data_folder_out": "outgoing"}
    app.conf.update(broker_transport_options=folders | {"polling_interval": 0.05}, worker_lost_wait=1)
    task = app.task
    limited = app.task(soft_time_limit=1, time_limit=5)
    once = app.task
else:
    import blixard

    app = blixard.App("compared", installed=True)
    task = app.job
    limited = app.job(timeout=1, grace=4)
    once = app.job(at_most_once=True)


def record(event):
    with Path("events").open("a") as file:
        print(event, file=file)


@task
def logs():
    print("a printed line")
    logging.getLogger("shop").warning("a warning")
    logging.getLogger("shop").info("an info record")
    return subprocess.run(["echo", "a subprocess's line"], check=False).returncode


@task
def raises():
    return 1 / 0


@task
def uses_alarm():
    received = []
    signal.signal(signal.SIGALRM, lambda *_: received.append("alarm"))
    signal.raise_signal(signal.SIGALRM)
    return received


@task
def uses_loop():
    return asyncio.get_event_loop().run_until_complete(asyncio.sleep(0, "slept"))


@task
def multiplies(price):
    return str(price * 3)


@limited
def times_out():
    try:
        Path("child").write_text(str(subprocess.Popen(["sleep", "600"]).pid))
        time.sleep(3)
        record("charged")
    finally:
        record("cleaned up")


@limited
def catches_timeout():
    with contextlib.suppress(Exception):
        time.sleep(600)
    return "partial"


@limited
def ignores_timeout():
    while True:
        with contextlib.suppress(BaseException):
            time.sleep(600)


@once
def crashes_once():
    record("crashed once")
    os._exit(1)


@task
def crashes():
    record("crashed")
    os._exit(1)


@task
def outlasts_sigterm():
    Path("started").touch()
    while not Path("signalled").exists():
        time.sleep(0.01)
    time.sleep(3)
    record("finished after SIGTERM")


def submit(name):
    function = globals()[name]
    arguments = [Decimal(10)] if name == "multiplies" else []
    if not IS_CELERY:
        return function.submit(*arguments)
    result = function.delay(*arguments)
    # Kombu does not write atomically, and its worker crashes on a message that is still empty.
    for message in Path("outgoing").iterdir():
        message.rename(Path("messages", message.name))
    return result


def run(name):
    job = submit(name)
    try:
        return job.get(interval=0.05) if IS_CELERY else job.result()
    except Exception as error:
        return type(error).__name__


if __name__ == "__main__":
    Path("results.json").write_text(json.dumps({name: run(name) for name in sys.argv[1:]}))
    submit("outlasts_sigterm")
