"""A retried pipeline whose dependent shares a sequence with the workflow's child."""

import pytest

import blixard
from blixard.testing import inline

app = blixard.App("shop")


@app.job(sequence="account")
def post(name):
    if name == "charge" and blixard.current_job().attempt == 1:
        raise ConnectionError("busy")
    return name


@app.job(workflow=True)
def checkout():
    return post.submit("charge").result()


def test_the_hint_of_the_refused_replay_repairs_the_pipeline():
    with inline(app):
        workflow = checkout.submit()
        receipt = post.options(after=[workflow]).submit("receipt")
        with pytest.raises(blixard.JobError):
            receipt.result()
        workflow.retry(pipeline=True)
        with pytest.raises(blixard.JobError, match=f"`blixard retry {workflow.id}`, without --pipeline"):
            workflow.result()
        workflow.retry()
        assert workflow.result() == "charge"
        receipt.retry()
        assert receipt.result() == "receipt"
