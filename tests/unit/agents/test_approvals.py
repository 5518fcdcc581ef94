"""The list of requests follows the waits that are open."""

import asyncio

import pytest

import blixard
from blixard.agents import answer, list_requests
from blixard.agents.approvals import Request, wait_for_answers, wait_for_answers_async
from blixard.errors import InvalidRequest
from blixard.testing import inline

app = blixard.App("approvals")


@app.job(retries=0)
def ask(count: int, is_decision: bool = False):
    answers = wait_for_answers("ask", [Request(number, number, is_decision) for number in range(count)], timeout=60)
    return [list(each) for each in answers] if is_decision else answers


@app.job(workflow=True)
async def give_up():
    waiting = asyncio.create_task(wait_for_answers_async("ask", [Request("key", "question")]))
    await blixard.current_job().wait_for_any_async("never mind")
    waiting.cancel()
    await blixard.current_job().wait_for_any_async("end")


@pytest.fixture(autouse=True)
def jobs():
    with inline(app, replay=True) as jobs:
        yield jobs


def test_more_requests_than_one_wait_accepts():
    job = ask.submit(34)
    for request in reversed(list_requests(job)):
        answer(request["id"], -request["value"], client=app.client)
    assert job.result() == [-number for number in range(34)]


def test_a_retry_lists_a_request_again_after_its_timeout(jobs):
    job = ask.submit(1)
    listed = list_requests(job)
    jobs.advance(61)
    assert (job.state(), job.published("requests")) == ("failed", [])
    job.retry()
    assert list_requests(job) == listed != []


def test_a_cancelled_wait_or_job_has_no_requests():
    job = give_up.submit()
    assert len(list_requests(job)) == 1
    job.signal("never mind")
    assert (job.state(), list_requests(job)) == ("pending", [])
    job = ask.submit(1)
    job.cancel()
    assert list_requests(job) == []


def test_a_malformed_signal_denies():
    job = ask.submit(1, is_decision=True)
    job.signal(list_requests(job)[0]["id"].partition(":")[2], "yes")
    assert job.result() == [[False, "the answer was malformed"]]


@pytest.mark.parametrize("request_id", [None, "", "job_1", "job_1:answer-" + "0" * 16])
def test_an_invalid_id(request_id):
    with pytest.raises(InvalidRequest, match="invalid request ID"):
        answer(request_id, True, client=app.client)
