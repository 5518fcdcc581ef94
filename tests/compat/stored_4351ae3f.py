"""The jobs in the data of release 4351ae3f. Never change this file: it is part of that data."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import blixard

app = blixard.App("epochs")


def stamp(value: object) -> str:
    return f"{value}@{blixard.current_job().attempt}"


def echo(value: object) -> object:
    return value


@app.job
def train(seconds: float = 0) -> list[str]:
    """Fail ``seconds`` after the third epoch's step and child. A later attempt must skip exactly two epochs."""
    job = blixard.current_job()
    results = [job.step("base", stamp, "base")]
    state = Path("out/epoch")
    first = int(state.read_text()) if job.resume() else 0
    for epoch in range(first, 4):
        results.append(job.step("score", stamp, epoch))
        job.submit(echo, epoch)
        if job.attempt == 1 and epoch == 2:
            print("saved", flush=True)
            time.sleep(seconds)
            raise ConnectionError("the data is unavailable")
        state.write_text(str(epoch + 1))
        job.checkpoint()
    return results


@app.job
def report() -> Iterator[str]:
    """Yield one value before the checkpoint, which the stream keeps, and one after it, which a retry replaces."""
    job = blixard.current_job()
    if not job.resume():
        yield stamp("kept")
        Path("out/state").touch()
        job.checkpoint()
    yield stamp("replaced")
    if job.attempt == 1:
        raise ConnectionError("the data is unavailable")


@app.job
def keep_metadata() -> list[object]:
    job = blixard.current_job()
    weights = Path("out/weights")
    if not job.resume():
        weights.write_text("7")
        weights.chmod(0o750)
        os.utime(weights, (86400, 86400))
        os.symlink("weights", "out/last")
        os.link(weights, "out/best")
        os.mkdir("out/empty")
        job.checkpoint()
    job.wait_for("go")
    status = weights.stat()
    links = [os.readlink("out/last"), weights.samefile("out/best")]
    return [status.st_mode & 0o777, status.st_mtime, *links, os.listdir("out/empty")]


def approve() -> object:
    job = blixard.current_job()
    job.submit(echo, "inside")
    return job.wait_for("answer")


@app.job
def nest() -> list[object]:
    """A replay skips the step, so later calls must not get the child and the signal of the calls inside it."""
    job = blixard.current_job()
    first = job.step("approve", approve)
    job.wait_for("go")
    job.submit(echo, "outside")
    return [first, job.wait_for("answer")]


@app.job(name="mail.notify")
def notify() -> str:
    return "sent"


@app.job
def announce() -> None:
    """Submit a child of a paused function before the upgrade, and another after it."""
    job = blixard.current_job()
    job.submit(notify)
    job.wait_for("go")
    job.submit(notify)
