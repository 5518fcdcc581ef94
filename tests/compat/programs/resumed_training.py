"""A loop that resumes with its steps, stream and links, on a worker and inline, and the built-in bases of an error."""

import json
import os
from pathlib import Path

import blixard
import blixard.testing

app = blixard.App("epochs")


@app.job
def train():
    job = blixard.current_job()
    base = job.step("base", lambda: job.attempt + 1)
    first = int(os.readlink("out/last")) + 1 if job.resume() else 0
    for epoch in range(first, 4):
        if job.attempt == 1 and epoch == 2:
            raise ConnectionError
        yield [job.step("score", pow, base, epoch), job.attempt]
        Path(f"out/{epoch}").write_text("weights")
        Path("out/last").unlink(missing_ok=True)
        Path("out/last").symlink_to(str(epoch))
        job.checkpoint()


@app.job
def parse(text):
    return json.loads(text)


def check_retry():
    handle = train.options(retry=blixard.RetryPolicy(retries=1, delay=0.05)).submit()
    handle.result()
    assert list(handle.stream()) == [[1, 1], [2, 1], [4, 2], [8, 2]]


if __name__ == "__main__":
    check_retry()
    failed = train.submit()
    try:
        failed.result()
    except OSError:
        checkpoint = failed.detail().checkpoint
    assert (checkpoint.files, checkpoint.size) == (2, 14) and checkpoint.saved_at, checkpoint
    try:
        parse.submit("{").result()
    except ValueError as error:
        assert isinstance(error, blixard.JobFailed)
    else:
        raise AssertionError("the job should fail")
    with blixard.testing.inline():
        check_retry()
    print("ok")
