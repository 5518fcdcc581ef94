"""Jobs with ``at_most_once`` beside ordinary ones, when their worker stops or dies."""

import pytest

import blixard
from tests.support.app_project import open_project, outcomes
from tests.support.processes import stop
from tests.waiting import until

SOURCE = """
import os, time, blixard

app = blixard.App("shop", installed=True)

@app.job
def mails():
    os.system("echo mailed 0 >> events")
    time.sleep(600)
"""


@pytest.fixture
def project(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        project.deploy(SOURCE)
        yield project


def test_shutdown(project):
    once = project.submit_named("shop:mails", at_most_once=True, retries=3)
    ordinary = project.submit_named("shop:mails", retry=blixard.RetryPolicy(max_lost=0))
    worker = project.work("--processes", "2", "--concurrency", "1")
    until(lambda: len(project.pids("mailed")) == 2)
    assert stop(worker) == 0
    with pytest.raises(blixard.WorkerLost, match="shutdown_grace"):
        once.result(timeout=0)
    assert outcomes(ordinary)[-1] == "released"
    assert "shutdown_grace" in ordinary.detail().attempts[-1].error.message
    assert f"{ordinary.id} (named), which will run again; server.shutdown_grace" in project.log


def test_an_unknown_function_has_not_started(project):
    job = project.submit_named("shop:added", at_most_once=True)
    project.work("--concurrency", "1")
    until(lambda: outcomes(job).count("released") >= 2)
    attempts = job.detail().attempts[:2]
    assert [(each.started_at, each.error.retry_after) for each in attempts] == [(None, 1), (None, 2)]


@pytest.mark.release
def test_a_killed_worker(project):
    job = project.submit_named("shop:mails", at_most_once=True)
    worker = project.work()
    until(lambda: project.pids("mailed"))
    worker.kill()
    project.work()
    with pytest.raises(blixard.WorkerLost):
        job.result()
    assert len(project.pids("mailed")) == 1


def test_max_lost_is_refused():
    with pytest.raises(blixard.InvalidRequest, match="max_lost"):
        blixard.App("shop").job(at_most_once=True, retry=blixard.RetryPolicy(max_lost=5))
