"""A sleep or wait in a task group of an ordinary job."""

import asyncio

import pytest

import blixard
from blixard.errors import JobFailed
from blixard.testing import inline

app = blixard.App("groups")


@app.job(retries=0)
async def grouped(fails):
    async def fail():
        raise ValueError("broken")

    async with asyncio.TaskGroup() as group:
        waiting = group.create_task(blixard.current_job().wait_for_any_async("go"))
        if fails:
            group.create_task(fail())
    return waiting.result()


def test_wait_suspends_the_job():
    with inline(app):
        job = grouped.submit(fails=False)
        job.signal("go", 1)
        assert job.result() == ["go", 1]


def test_other_error_still_fails_it():
    with inline(app), pytest.raises(JobFailed):
        grouped.submit(fails=True).result()
