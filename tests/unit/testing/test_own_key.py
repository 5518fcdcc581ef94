"""A job that submits its own unique key gets its next run, or fails."""

import pytest

import blixard
from blixard.testing import inline

app = blixard.App("feeds", installed=True)
runs = []


@pytest.fixture(autouse=True)
def clear_runs():
    runs.clear()


def submit_in_transaction(delay, *args):
    with app.transaction():
        poll.options(delay=delay, unique_policy="reject").submit(*args)


WAYS = {
    "function": lambda delay, *args: poll.options(delay=delay).submit(*args),
    "transaction": submit_in_transaction,
    "deployed": lambda delay, *args: app.function("feeds.poll").options(delay=delay).submit(*args),
}


@app.job(unique_key="feed", retries=2)
def poll(way, delay, left):
    runs.append(left)
    if left:
        WAYS[way](delay, way, delay, left - 1)
    if runs == [2]:
        raise ConnectionError


@pytest.mark.parametrize("way", WAYS)
def test_a_delayed_successor_runs_once_despite_a_retry(way):
    with inline(app, advance_clock=False) as jobs:
        app.deploy()
        poll.submit(way, 60, 2)
        jobs.advance(3600)
    assert runs == [2, 2, 1, 0]


@pytest.mark.parametrize("way", WAYS)
def test_an_immediate_successor_fails_the_job_without_retries(way):
    with inline(app):
        app.deploy()
        with pytest.raises(blixard.JobFailed, match="its own unique key") as failure:
            poll.submit(way, 0, 1).result()
    assert (failure.value.error_type, runs) == ("UnsafeRun", [1])
