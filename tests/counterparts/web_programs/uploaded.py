"""Uploaded jobs for the other programs."""

import blixard

app = blixard.App("uploaded")


@app.job(isolation="minimal")
def double(number):
    return 2 * number


@app.job(isolation="minimal")
def receive():
    return blixard.current_job().wait_for("go")


@app.job(isolation="minimal")
def count():
    yield from range(3)
