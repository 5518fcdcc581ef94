"""``inline`` refuses what a worker would refuse."""

import os

import pytest

import blixard
from blixard.testing import inline

app = blixard.App("shop")
remote = blixard.App("remote", server="http://localhost:1")
installed = blixard.App("installed", installed=True)


@app.job
def echo(value):
    return value


@app.job
def nested():
    return echo.submit(1).result()


@app.job
def opens_another_app():
    return bool(blixard.App("other").client)


@remote.job
def far(value):
    return value


@app.job
def calls_remote():
    return far.submit(1).result()


@installed.job
def in_application():
    return echo.submit(1).result()


@app.job(secrets=["API_KEY"], retries=2)
def leak(padding=0):
    return os.environ["API_KEY"] + " " * padding


@app.job(secrets=["API_KEY"])
def leak_in_step():
    blixard.current_job().step("read", os.getenv, "API_KEY")


@app.job
def delegate():
    return blixard.current_job().submit(echo.options(labels={"zone": "a"}, delay=60), 1)


@pytest.mark.parametrize("intercepted", [app, None])
def test_a_job_without_a_store_cannot_submit(intercepted):
    with inline(intercepted) as jobs:
        with pytest.raises(blixard.JobFailed, match="a job can use the SDK only for a workflow's children"):
            nested.submit().result()
        jobs.assert_not_submitted(echo)
        assert echo.submit(2).result() == 2


def test_a_job_without_a_store_cannot_use_an_app_that_is_not_inline():
    with inline(app), pytest.raises(blixard.JobFailed, match="a job can use the SDK only"):
        opens_another_app.submit().result()


@pytest.mark.parametrize(
    "function",
    [
        nested.options(workflow=True),
        nested.options(env={"BLIXARD_SERVER": "http://localhost:1"}),
        calls_remote,
        in_application,
    ],
    ids=["workflow", "variable", "app with a server", "installed"],
)
def test_a_job_with_a_store_can_submit(function):
    with inline():
        assert function.submit().result() == 1


@pytest.mark.parametrize("padding", [0, 2**21])
def test_a_result_cannot_contain_a_secret(padding):
    with inline(app):
        app.client.secrets.set("API_KEY", "correct-horse")
        job = leak.submit(padding)
        with pytest.raises(blixard.JobFailed, match="SecretInResult"):
            job.result()
        assert len(job.detail().attempts) == 1


def test_a_step_cannot_store_a_secret():
    with inline(app):
        app.client.secrets.set("API_KEY", "correct-horse")
        with pytest.raises(blixard.JobFailed, match="contains one of the job's secrets"):
            leak_in_step.submit().result()


def test_a_child_with_its_own_labels_runs():
    with inline(app):
        assert echo.handle(delegate.submit().result()).result() == 1
