"""Durable calls in units of work that a replay skips, such as the nodes of a graph."""

from types import SimpleNamespace

import pytest

import blixard
from blixard.errors import JobFailed
from blixard.job.units import enter_units
from blixard.testing import inline

app = blixard.App("units")


def enter(path):
    return enter_units(lambda: SimpleNamespace(path=path))


@app.job(retries=1)
def skip_a_unit():
    job = blixard.current_job()
    with enter(f"unit {job.attempt}"):
        result = job.step("read", lambda: job.attempt)
    if job.attempt == 1:
        raise ConnectionError
    return result, job.step("later", int)


@app.job(retries=1)
def repeat_a_unit():
    job = blixard.current_job()
    with enter("unit"):
        result = job.step("read", lambda: job.attempt)
    if job.attempt == 1:
        raise ConnectionError
    return result


@app.job
def child():
    pass


@app.job(retries=1)
def call_in_unit(name):
    job = blixard.current_job()
    with enter("unit"):
        {"sleep": lambda: job.sleep(1), "wait": lambda: job.wait_for("a"), "submit": lambda: job.submit(child)}[name]()


@pytest.fixture(autouse=True)
def jobs():
    with inline(app):
        yield


def test_step_of_a_skipped_unit_is_not_taken_for_another():
    assert list(skip_a_unit.submit().result()) == [2, 0]


def test_repeated_unit_replays_its_step():
    assert repeat_a_unit.submit().result() == 1


@pytest.mark.parametrize("name", ["sleep", "wait", "submit"])
def test_calls_that_are_matched_in_order_are_refused(name):
    with pytest.raises(JobFailed, match="a graph's node cannot"):
        call_in_unit.submit(name).result()
