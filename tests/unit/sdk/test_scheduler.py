"""Decisions of a workflow on a worker. The conformance suite runs inline, where most of them do not arise."""

import contextlib
import math
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from blixard.domain.step import StepKind, StepRecord
from blixard.job.step_records import StepRecords
from blixard.sdk.replay.attempt import IN_STEP
from blixard.sdk.replay.scheduler import BUSY_SECONDS, IDLE_SECONDS, POLL_SECONDS, WorkflowScheduler
from blixard.sdk.replay.steps import _JournaledRecords
from blixard.sdk.replay.waits import Lane, Wait

CHILD = Wait("child", "", ids=["a"])
TIMER = Wait("timer 1", "", seconds=2)
TICK = Wait("timer 2", "", seconds=0.1)
NAP = Wait("sleep 1", "", seconds=2)
SLEEP = Wait("sleep 2", "", seconds=60)
THREAD = SimpleNamespace(name="work", daemon=False)
DAEMON = SimpleNamespace(name="work", daemon=True)
LOOP_THREAD = SimpleNamespace(name="asyncio_0", daemon=False)


@pytest.fixture
def scheduler(monkeypatch):
    attempt = mock.MagicMock(host=None, thread=threading.current_thread(), number=1, asked=set(), sizes={}, ends={})
    attempt.job.deadline = None
    attempt.now.return_value = 0
    attempt.exit_on_error = contextlib.nullcontext
    attempt.polls_ahead = False
    time = mock.Mock(time=lambda: 1000, monotonic=lambda: 1000)
    monkeypatch.setattr("blixard.sdk.replay.scheduler.time", time)
    scheduler = WorkflowScheduler(attempt, mock.MagicMock(length=0, owed={}))
    scheduler._list_threads = list
    return scheduler


@pytest.mark.parametrize(
    ("waits", "threads", "has_io", "grace"),
    [
        ([CHILD], [], False, 0),
        ([CHILD], [THREAD], False, IDLE_SECONDS),
        ([CHILD], [], True, BUSY_SECONDS),
        ([CHILD, TICK], [], False, BUSY_SECONDS),
        ([TIMER], [], False, 0),
        ([TIMER], [DAEMON, LOOP_THREAD], False, IDLE_SECONDS),
        ([TIMER], [THREAD], False, math.inf),
        ([TIMER], [], True, math.inf),
        ([TICK], [], False, math.inf),
        ([NAP], [], False, math.inf),
        ([SLEEP], [], False, 0),
    ],
)
def test_grace_before_a_suspension(scheduler, waits, threads, has_io, grace):
    scheduler._list_threads = lambda: threads
    lane = Lane()
    lane.has_io = lambda: has_io
    with scheduler.activate(lane):
        assert scheduler._find_grace(waits) == grace


@pytest.mark.parametrize(("size", "has_ended", "stays"), [(2, False, False), (2, True, True), (0, False, True)])
def test_a_nap_stays_in_place_without_unfinished_children(scheduler, size, has_ended, stays):
    attempt = scheduler.attempt
    attempt.asked = {"map"}
    attempt.sizes = {"map": size}
    attempt.poll = lambda ids: attempt.ends.update(dict.fromkeys(ids if has_ended else ()))
    assert scheduler._find_grace([NAP]) == (math.inf if stays else 0)
    assert attempt.job.heartbeat.called == stays


@pytest.mark.parametrize(
    ("waits", "ids", "is_any"),
    [
        ([Wait("", "", ids=["b", "c", "ended"]), TIMER], ["b", "c"], False),
        ([Wait("", "", ids=["b", "c", "ended"]), CHILD], ["c", "a"], True),
        ([Wait("", "", ids=["b", "c"], seconds=5)], ["b", "c"], True),
    ],
)
def test_a_suspension_awaits_the_children_that_can_end_a_wait(scheduler, waits, ids, is_any):
    scheduler.attempt.ends = {"ended": None}
    suspension = scheduler._plan_suspension(waits)
    assert (suspension.ids, suspension.is_any) == (ids, is_any)


def test_blocking_lets_running_steps_finish_before_it_suspends(scheduler):
    attempt = scheduler.attempt
    attempt.poll.side_effect = [None] * 3  # A busy loop would use them up.
    scheduler.running_steps["step"] = threading.current_thread()
    scheduler._sleep = mock.Mock(side_effect=lambda _: scheduler.end_step("step"))
    scheduler.suspend = lambda until: attempt.ends.update(dict.fromkeys(until.ids))
    scheduler.block_until(["a"])
    scheduler._sleep.assert_called_once_with(POLL_SECONDS)


@pytest.mark.parametrize(("age", "deadline", "polled"), [(0, 10**9, []), (1, 10**9, ["a"]), (0, -1, ["a"])])
def test_children_are_checked_at_intervals_and_before_a_timer_ends(scheduler, age, deadline, polled):
    lane = Lane()
    lane.open = dict.fromkeys([CHILD, Wait("timer", "", seconds=5, deadline=deadline)])
    lane.checked_at = 1000 - age
    scheduler._check(lane)
    assert list(*scheduler.attempt.poll.call_args.args) == polled


async def test_a_request_inside_a_step_is_not_journaled(scheduler):
    scheduler.journal.reset_mock()
    token = IN_STEP.set(True)
    try:
        assert await scheduler.request("signal", "signal()", lambda: b"sent") == b"sent"
    finally:
        IN_STEP.reset(token)
    assert not scheduler.journal.method_calls


@pytest.mark.parametrize(
    ("waived", "owed", "position"), [((), (), 0), (["step 0"], (), 1), (["step 0"], ["step 0"], 0)]
)
def test_a_retried_step_keeps_its_record_unless_a_retry_has_waived_it(scheduler, monkeypatch, waived, owed, position):
    record = StepRecord(0, StepKind.STEP, "report", "old", "retried")
    monkeypatch.setattr(StepRecords, "_read_records", lambda _: [record])
    scheduler.journal.configure_mock(steps={0: record}, waived=waived, owed=owed, find_position=lambda _: None)
    call = StepRecord(0, StepKind.STEP, "report", "new")
    assert _JournaledRecords(scheduler)._match_new(call).position == position
