"""A job that submits its own unique key gets its next run, or fails."""

import msgspec
import pytest

import blixard
from blixard.client.async_client import AsyncClient
from blixard.protocol import routes
from blixard.protocol.jobs import SubmitReply
from blixard.protocol.jobs.functions import FunctionCall, FunctionCallReply
from blixard.testing import fake_job, inline
from tests.conformance.services.worker import make_spec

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


class EarlierServer:
    """A link to a server of 0.9, at which the job ``holder`` has every key."""

    async def call(self, route, body=None, **_):
        if route is routes.SERVER_FEATURES:
            return routes.ServerFeatures(features=[])
        assert "from_job" not in msgspec.json.encode(body).decode()
        if route is routes.SUBMIT:
            return SubmitReply(ids=["holder"], created=0)
        return FunctionCallReply(id="holder", created=False)


@pytest.mark.parametrize("is_deployed", [False, True])
async def test_an_earlier_server_absorbs_no_successor_silently(monkeypatch, is_deployed):
    client = AsyncClient(EarlierServer())

    def submit():
        if is_deployed:
            return client.functions.submit("feeds.poll", FunctionCall(delay=60))
        return client.submit(make_spec(), blixard.NewJob(delay=60, unique=blixard.Unique(key="feed", from_job="x")))

    with fake_job():
        assert await submit() == "holder"
    monkeypatch.setenv("BLIXARD_JOB_ID", "holder")
    with pytest.raises(blixard.UnsafeRun, match="a server before Blixard"):
        await submit()
