"""The jobs in the data of release f583a549. Never change this file: it is part of that data."""

import asyncio
import contextlib
import os
import time
from pathlib import Path

import blixard

app = blixard.App("shards")
PARTS = 1001
LARGE_BYTES = (256 << 20) + 1


@app.job
def nest(where: str) -> list[str]:
    """The inner step equals the outer one, which must not get its result in a replay."""
    job = blixard.current_job()

    def outer() -> str:
        inner = job.step("work", lambda: f"inner@{job.attempt}")
        if where == "inside":
            job.wait_for("go")
        return f"outer of {inner}"

    first = job.step("work", outer)
    if where == "after":
        job.wait_for("go")
    return [first, job.step("work", lambda: "later")]


@app.job
def split() -> None:
    for number in range(PARTS):
        Path(f"out/{number}").write_text("part")
    os.symlink("0", "out/first")


@app.job
def count() -> int:
    return sum(path.read_text() == "part" for path in Path("parts").iterdir())


class Declined(Exception):
    pass


@app.job
def decline() -> None:
    raise Declined


@app.job(workflow=True)
async def ignore_failure() -> None:
    await asyncio.wait([asyncio.create_task(decline.submit().result_async())])


@app.job(workflow=True)
def catch_class() -> None:
    with contextlib.suppress(Declined):
        decline.submit().result()


@app.job
def train() -> list[object]:
    """Fail after two large checkpoints, of which the second has another shard."""
    job = blixard.current_job()
    weights = Path("out/weights")
    shard = Path("out/shard")
    if not job.resume():
        with weights.open("wb") as file:
            file.truncate(LARGE_BYTES)
        for epoch in "12":
            shard.write_text(epoch * (2 << 20))
            job.checkpoint()
        raise ConnectionError("the data is unavailable")
    size = weights.stat().st_size
    weights.unlink()
    return [size, sorted(set(shard.read_text()))]


@app.job
def occupy(seconds: float = 0) -> int:
    attempt = blixard.current_job().attempt
    time.sleep(seconds if attempt == 1 else 0)
    return attempt
