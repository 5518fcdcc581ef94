"""What the worker of an installed app logs."""

import json
from pathlib import Path

import pytest

import blixard
from tests.support import threads_app
from tests.support.app_project import open_project
from tests.support.processes import stop


@pytest.fixture
def project(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        project.deploy(Path(threads_app.__file__).read_text())
        project.environment |= {
            "BLIXARD_LOG__FORMAT": "json",
            "PAY_KEY": "made-up-key",
            "DATABASE_URL": "postgres://shop:made-up-password@db/shop",
        }
        yield project


def run_failing(project, *jobs):
    """Run the jobs, and return the worker's events."""
    worker = project.work("--concurrency", "1")
    for job in jobs:
        with pytest.raises(blixard.JobFailed):
            job.result()
    assert stop(worker) == 0
    return [json.loads(line) for line in project.log.splitlines()]


def test_output_and_failures(project):
    noisy = project.submit_named("shop:noisy")
    retried = project.submit_named("shop:retries")
    limited = project.submit_named("shop:noisy", max_output_bytes=3)
    events = run_failing(project, noisy, retried, limited)

    def select(job_id):
        return [event for event in events if event.get("job_id") == job_id]

    record, line, secret, failure = select(noisy.id)
    assert record == {"severity": "ERROR", "job_id": noisy.id}
    assert (line["event"], line["level"], secret["event"]) == ("half a line", "info", "***")
    assert (failure["level"], failure["error"]) == ("error", "ValueError: postgres://shop:***@db/shop")
    assert "in noisy" in failure["exception"]
    assert [event["event"] for event in select(limited.id)] == ["hal", "attempt failed"]
    assert [event["level"] for event in select(retried.id)] == ["info"]
    assert "retries=" in retried.detail().error.hint
    assert {"entering ***", "from a subprocess"} <= {event["event"] for event in select(None)}
    assert "made-up" not in project.log
    assert "a line" in project.output(noisy.id)
    assert (project.home / "records").read_text().count("ERROR:blixard.job") == 2


def test_copying_can_be_turned_off(project):
    project.environment["BLIXARD_LOG__JOB_OUTPUT"] = "false"
    events = run_failing(project, project.submit_named("shop:noisy"))
    assert [event["event"] for event in events if "job_id" in event] == ["attempt failed"]


@pytest.mark.release
def test_a_suspended_workflow_is_not_a_failure(project):
    project.work("--concurrency", "1")
    assert project.submit_named("shop:flow", workflow=True).result() == 2
    assert "attempt failed" not in project.log
    assert (project.home / "records").read_text() == ""
