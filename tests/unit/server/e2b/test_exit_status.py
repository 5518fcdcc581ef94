"""How long clients can connect to a command that has exited."""

import datetime as dt

import pytest

from blixard.protocol.boxes import ProgramState, ProgramView
from blixard.server.e2b.programs import _has_recent_status


@pytest.mark.parametrize(
    ("age", "problem", "expected"),
    [(0, None, True), (31, None, False), (0, "the sandbox stopped", False), (None, None, False)],
    ids=["recent", "expired", "paused", "older host"],
)
def test_status_is_kept_for_30_seconds(age, problem, expected):
    now = dt.datetime.now(dt.UTC)
    program = ProgramView(
        id="e2b.2",
        argv=("false",),
        state=ProgramState.ENDED,
        exit_code=1,
        timed_out=False,
        problem=problem,
        missing_bytes=0,
        started_at=now,
        ended_at=None if age is None else now - dt.timedelta(seconds=age),
    )
    assert _has_recent_status(program) is expected
