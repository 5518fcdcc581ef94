"""Reading published values through a handle, in ``blixard.testing``."""

import dataclasses
import datetime as dt

import pytest

import blixard
from blixard.errors import InvalidRequest, LimitExceeded, NotFound, ValueRefused
from blixard.testing import fake_job, inline

app = blixard.App("published")
TODAY = dt.date(2030, 1, 2)


@dataclasses.dataclass
class Status:
    stage: str


def publish_status():
    job = blixard.current_job()
    job.publish("day", TODAY)
    job.publish("status", Status("open"))
    if job.wait_for("end") == "fail":
        raise ValueError("out of stock")


order = app.job(publish_status)


@app.job(encoding="json")
def plain():
    blixard.current_job().publish("day", TODAY)


@app.job(secrets=["TOKEN"])
def leak():
    blixard.current_job().publish("status", "uses hunter2-hunter2")


@pytest.fixture
def jobs():
    with inline(app):
        yield


@pytest.mark.usefixtures("jobs")
def test_values_keep_their_types():
    handle = order.submit()
    assert handle.published("status", wait=30, returns=Status) == Status("open")
    assert handle.published("status", returns=dict) == {"stage": "open"}
    assert (handle.published("day"), handle.published("other")) == (TODAY, None)
    assert app.handle(handle.id, encoding="json").published("day") == "2030-01-02"
    assert plain.submit().published("day", wait=30) == "2030-01-02"
    with pytest.raises(ValueRefused, match="Status") as refusal:
        handle.published("status")
    assert "returns=Status" in refusal.value.hint


@pytest.mark.usefixtures("jobs")
@pytest.mark.parametrize(("end", "error"), [("fail", blixard.JobFailed), ("ok", NotFound)])
def test_a_wait_for_a_key_that_never_comes(end, error):
    handle = order.submit()
    handle.signal("end", end)
    with pytest.raises(error):
        handle.published("other", wait=30)


@pytest.mark.usefixtures("jobs")
def test_a_secret_is_not_published():
    app.client.secrets.set("TOKEN", "hunter2-hunter2")
    handle = leak.submit()
    with pytest.raises(blixard.JobFailed, match="secrets are never stored"):
        handle.published("status", wait=30)


@pytest.mark.parametrize(
    ("key", "value", "error"),
    [(1, 1, InvalidRequest), ("", 1, InvalidRequest), ("a", object(), ValueRefused), ("a", "x" * 65536, LimitExceeded)],
    ids=["number", "empty", "object", "large"],
)
def test_invalid_calls(key, value, error):
    with fake_job() as job, pytest.raises(error):
        job.context.publish(key, value)


def test_a_fake_job_records_the_latest_values():
    with fake_job(attempt=2) as job:
        job.signal("end")
        publish_status()
    assert job.published == {"day": "2030-01-02", "status": {"stage": "open"}}
