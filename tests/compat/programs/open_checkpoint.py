"""A checkpoint of an open file, equal nested steps, a subclass of datetime, and warnings that fail nothing."""

import datetime as dt
import os
from pathlib import Path

import blixard
import blixard.testing

app = blixard.App("rows")
RETRY = blixard.RetryPolicy(retries=1, delay=0.05)


class Moment(dt.datetime):
    pass


@app.job(retry=RETRY)
def export():
    job = blixard.current_job()
    if job.attempt == 1:
        with open("out/rows", "w") as rows:
            rows.write("buffered")
            job.checkpoint()
        raise ConnectionError
    os.symlink("rows", "out/latest")
    return Path("out/rows").read_text()


@app.job(retry=RETRY)
def nest():
    job = blixard.current_job()

    def outer():
        inner = job.step("work", lambda: job.attempt)
        if job.attempt == 1:
            raise ConnectionError
        return [inner]

    return job.step("work", outer)


def check():
    exported = export.options(run_at=Moment(2020, 1, 1, tzinfo=dt.UTC)).submit()
    assert exported.result() == "buffered"
    assert nest.submit().result() == [1]
    return exported


if __name__ == "__main__":
    assert check().detail().warnings
    with blixard.testing.inline():
        check()
    print("ok")
