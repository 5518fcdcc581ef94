"""An installed app of release e8a7f789. Its workflows rely on a suspension that runs no handler.

Each waits for `go` and then for `finish`, so that a later release must both suspend it and complete it.
"""

import contextlib

import blixard
from stored_apps.effects import record

app = blixard.App("trips", installed=True)


def wait_twice():
    job = blixard.current_job()
    return [job.wait_for("go"), job.wait_for("finish")]


@app.job
def refund():
    record("refund")


@app.job(workflow=True)
def unlock_plainly():
    job = blixard.current_job()
    locked = job.step("lock", record, "lock")
    try:
        return [locked, *wait_twice()]
    finally:
        record("unlock")


@app.job(workflow=True)
def unlock_durably():
    job = blixard.current_job()
    locked = job.step("lock", record, "lock")
    try:
        return [locked, *wait_twice()]
    except BaseException:
        record("handle")
        raise
    finally:
        job.step("unlock", record, "unlock")
        refund.submit().result()


@contextlib.contextmanager
def hold_seat():
    held = blixard.current_job().step("hold", record, "hold")
    try:
        yield held
    finally:
        record("release")


@app.job(workflow=True)
def wait_in_with():
    with hold_seat() as held:
        return [held, *wait_twice()]


@app.job(workflow=True)
async def wait_in_async_with():
    job = blixard.current_job()
    async with contextlib.AsyncExitStack() as stack:
        held = await job.step_async("hold", record, "hold")
        stack.callback(record, "release")
        return [held, *[(await job.wait_for_any_async(name))[1] for name in ("go", "finish")]]


@app.job(workflow=True)
def book():
    job = blixard.current_job()
    job.step("audit", record, "audit")  # The first attempt ran without this line.
    charged = job.step("charge", record, "charge")
    job.wait_for("deployed")
    return [charged, *wait_twice()]


@app.job(workflow=True)
def undo():
    """Fail in the first attempt, after a step has undone the reservation."""
    job = blixard.current_job()

    def charge():
        charged = record("charge")
        if job.attempt == 1:
            raise ConnectionError("the bank is unavailable")
        return charged

    reserved = job.step("reserve", record, "reserve")
    try:
        return [reserved, job.step("charge", charge)]
    except ConnectionError:
        job.step("release", record, "release")
        raise
