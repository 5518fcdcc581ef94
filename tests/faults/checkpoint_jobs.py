"""A training loop that stops after certain epochs, so that a test can kill its worker there."""

# ruff: noqa: ASYNC240 -- the job has its event loop to itself
import os
import time
from pathlib import Path

import blixard

app = blixard.App("training")


@app.job
def train():
    job, out = blixard.current_job(), Path("out")
    weights = out / "model" / "weights"
    for epoch in range(len(list(out.glob("epoch-*"))), 6):
        assert (weights.read_bytes() if epoch else b"") == b"x" * (epoch << 18)
        weights.parent.mkdir(exist_ok=True)
        weights.write_bytes(b"x" * (epoch + 1 << 18))
        (out / f"epoch-{epoch}").write_text(str(job.attempt))
        job.checkpoint()
        if epoch in {1, 3}:
            time.sleep(600)
    return [int(path.read_text()) for path in sorted(out.glob("epoch-*"))]


@app.job(workflow=True)
def flow():
    blixard.current_job().checkpoint()


@app.job(warm=True)
def save(text):
    return Path("out/text").write_text(text)


def score(epoch):
    return epoch * 10


@app.job
async def follow_link():
    job, last = blixard.current_job(), Path("out/last")
    yield "started"
    first = int(last.read_text()) + 1 if job.resume() else 9
    for epoch in range(first, 13):
        if epoch > 9:
            assert max(Path("out").glob("epoch-*"), key=os.path.getmtime).samefile(last)
        yield job.step("score", score, epoch) + job.wait_for("approve")
        state = Path(f"out/epoch-{epoch}")
        state.write_text(str(epoch))
        os.utime(state, (epoch, epoch))
        last.unlink(missing_ok=True)
        last.symlink_to(state.absolute())
        job.checkpoint()
