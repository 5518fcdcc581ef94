"""What ``inline`` does with its clock, resources and recorded options, and how jobs read the time."""

import datetime as dt

import pytest

import blixard
from blixard import JobFailed, JobState, LimitRule, current_job
from blixard.errors import InvalidRequest
from blixard.testing import fake_job, in_process, inline, submitted

app = blixard.App("clocks", server="http://127.0.0.1:9")
DAY = dt.timedelta(days=1)


@app.job
def echo(value=None):
    return value


@app.job
def accept():
    return current_job().wait_for("accept", timeout=3600)


@app.job(workflow=True)
def subscribe():
    echo.submit("bill").result()
    current_job().sleep(30 * DAY)
    current_job().continue_as_new()


@app.job(workflow=True, priority=9)
def delegate():
    echo.options(priority=5, delay=60).submit("one").result()
    return list(echo.options(priority=3).map(["two"]))


@app.job
def poll():
    job = current_job()
    deadline = job.now() + DAY
    rounds = 0
    while job.now() < deadline:
        rounds += 1
        job.sleep(10 * 3600)
    return rounds


@app.job
def time_around_a_step():
    job = current_job()
    job.step("inner", lambda: job.now().timestamp())
    job.sleep(100)
    first = job.now().timestamp()
    seen = job.step("seen", lambda: first)
    job.sleep(100)
    return first == seen


@pytest.mark.parametrize("options", [{"resources": {"gpu": 2}}, {"prefers": {"zone": "a"}}])
def test_placement_options_run_immediately(options):
    with inline(app):
        echo.submit()
        assert echo.options(**options).submit().state() is JobState.COMPLETED


def test_waiting_skips_a_rate_limit():
    with inline(app) as jobs:
        app.client.limits.set("api", LimitRule(rate="1/m"))
        first, second, third = (echo.options(limits=["api"]).submit(number) for number in range(3))
        assert [first.state(), second.state()] == [JobState.COMPLETED, JobState.PENDING]
        assert third.result() == 2
        assert 119 < jobs.clock.monotonic() < 121


def test_a_paused_job_does_not_hold_back_the_clock():
    with inline(app):
        echo.options(queue="held").submit()
        app.client.queues.pause("held")
        echo.options(queue="held").submit()
        assert echo.options(delay=60).submit(1).result() == 1


def test_waits_time_out_on_request():
    with inline(app, time_out_waits=True):
        signalled = accept.submit()
        signalled.signal("accept", "yes")
        assert signalled.result() == "yes"
        with pytest.raises(JobFailed, match="WaitTimedOut"):
            accept.submit().result()


def test_waits_stay_open_by_default(monkeypatch):
    with inline(app):
        handle = accept.submit()
        with monkeypatch.context() as patch:  # Other calls could exceed the short limit on a busy host.
            patch.setattr(in_process, "STALL_SECONDS", 1.0)
            with pytest.raises(InvalidRequest, match="no progress") as raised:
                handle.result()
    assert "time_out_waits" in raised.value.hint


@pytest.mark.parametrize("replay", [False, True])
def test_the_test_advances_the_clock(replay):
    with inline(app, advance_clock=False, replay=replay) as jobs:
        subscribe.submit()
        assert len(jobs.of(echo)) == 1
        jobs.advance(61 * DAY)
        assert len(jobs.of(echo)) == 3
        assert jobs.clock.monotonic() == pytest.approx(61 * DAY.total_seconds(), abs=1)
        with pytest.raises(InvalidRequest, match="negative"):
            jobs.advance(-1)


def test_advancing_runs_no_recorded_job():
    with submitted(app) as jobs:
        handle = echo.submit()
        jobs.advance(5)
        assert (jobs.clock.monotonic(), handle.state()) == (5, JobState.PENDING)


def test_children_are_recorded_with_their_options():
    with inline(app) as jobs:
        delegate.submit().result()
    assert [(job.options.priority, job.options.delay) for job in jobs.of(echo)] == [(5, 60), (3, None)]


@pytest.mark.parametrize("workflow", [False, True])
def test_polling_ends_at_its_deadline(workflow):
    with inline(app, replay=True):
        assert poll.options(workflow=workflow).submit().result() == 3


@pytest.mark.parametrize("workflow", [False, True])
def test_the_time_inside_a_step_is_not_replayed_outside(workflow):
    with inline(app, replay=True):
        assert time_around_a_step.options(workflow=workflow).submit().result() is True


def test_polling_ends_in_a_fake_job():
    with fake_job():
        assert poll() == 3
        assert current_job().now().tzinfo is dt.UTC
