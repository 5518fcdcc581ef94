"""What the earlier attempts of a job mean for its task."""

import datetime as dt

import pytest

from blixard.celery.history import History
from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.rules.error_reasons import ErrorReason
from blixard.protocol.jobs import AttemptView

START = dt.datetime.fromtimestamp(100, dt.UTC)
END = dt.datetime.fromtimestamp(103, dt.UTC)


def attempt(outcome, error=None, started_at=START, finished_at=END):
    times = {"claimed_at": START, "started_at": started_at, "finished_at": finished_at}
    return AttemptView(attempt=1, worker="w", session="s", outcome=outcome, error=error, **times)


def failure(kind, message="", **fields):
    return attempt(OutcomeKind.FAILED, AttemptError(type=kind, message=message, **fields))


LEASE_EXPIRED = AttemptError(type="WorkerLost", message="the lease expired")
RUNNING = attempt(None, finished_at=None)
PREFETCHED = attempt(OutcomeKind.RELEASED, started_at=None)
LOST = attempt(OutcomeKind.LOST, LEASE_EXPIRED)
LOST_UNSTARTED = attempt(OutcomeKind.LOST, LEASE_EXPIRED, started_at=None)
CRASHED = attempt(OutcomeKind.LOST, AttemptError(type="WorkerLost", message="exit 1", reason=ErrorReason.PROCESS_EXIT))
REQUEUED_CRASH = failure("Requeued", "WorkerLostError('exit 1')")
WAITING = failure("Waiting", retry_after=7)


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        ([RUNNING], History()),
        ([PREFETCHED], History(is_redelivered=True)),
        ([LOST], History(is_redelivered=True, losses=1)),
        ([LOST_UNSTARTED], History(is_redelivered=True)),
        ([CRASHED], History(is_redelivered=True, crash="exit 1")),
        ([CRASHED, PREFETCHED, RUNNING], History(is_redelivered=True, crash="exit 1")),
        ([CRASHED, REQUEUED_CRASH], History(is_redelivered=True, conclusions=1, losses=1)),
        ([failure("Requeued", "Reject()")], History(is_redelivered=True, conclusions=1)),
        ([LOST, failure("WorkerLostError")], History(conclusions=1)),
        ([WAITING], History()),
        ([CRASHED, WAITING], History(is_redelivered=True)),
        ([WAITING, LOST], History(is_redelivered=True, losses=1)),
    ],
)
def test_history(attempts, expected):
    history = History()
    for each in attempts:
        history.add(each)
    assert history == expected


def test_crash_delays_grow_to_a_limit():
    assert [History(losses=losses).crash_delay for losses in (0, 1, 2, 3, 9, 10, 5000)] == [0, 1, 2, 4, 256, 300, 300]
