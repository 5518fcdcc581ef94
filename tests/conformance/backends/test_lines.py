"""What commands and modules tell their worker, line by line, on every backend that runs them."""

from __future__ import annotations

import json
import time

import pytest

from blixard.domain.job_io.job_call import ONE_WAY
from blixard.domain.outcome import OutcomeKind
from blixard.domain.rules.limits import MAX_REPORT_LINE_BYTES
from blixard.execution.backends.contract import StopReason
from blixard.execution.backends.reports import MAX_COMPLAINTS
from tests.passing_time import let_time_pass

from .harness import Capability, Rig

pytestmark = pytest.mark.requires(Capability.LINES)


@pytest.mark.every_level
async def test_what_is_told_is_heard_as_from_a_python_job(rig: Rig) -> None:
    lines = ['{"progress": 1, "total": 3, "note": "één"}', '{"heartbeat": true}', '{"extend": 60}', '{"progress": 2.5}']
    outcome, observer = await rig.run(rig.teller("\n".join(lines)))  # the last line has no end
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert observer.data() == b""
    assert {call.number for call in observer.calls} == {ONE_WAY}
    assert [(call.kind, json.loads(call.payload)) for call in observer.calls] == [
        ("progress", {"done": 1, "total": 3, "note": "één"}),
        ("heartbeat", None),
        ("extend", 60),
        ("progress", {"done": 2.5}),
    ]


async def test_the_last_result_is_that_of_a_job_that_completes(rig: Rig) -> None:
    text = '{"result": 1}\n{"result": {"answer": [42]}}\n'
    outcome, _ = await rig.run(rig.teller(text))
    assert outcome.result is not None
    assert json.loads(bytes(outcome.result)) == {"answer": [42]}
    outcome, _ = await rig.run(rig.teller(text, "exit 3"))
    assert (outcome.kind, outcome.exit_code, outcome.result) == (OutcomeKind.FAILED, 3, None)


async def test_a_job_that_fails_says_when_to_try_again(rig: Rig) -> None:
    outcome, _ = await rig.run(rig.teller('{"retry_after": 12.5}\n', "exit 75"))
    assert outcome.exit_code == 75
    assert outcome.error is not None
    assert outcome.error.retry_after == 12.5
    outcome, _ = await rig.run(rig.teller('{"retry_after": 12.5}\n'))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error


async def test_wrong_lines_are_named_and_do_no_harm(rig: Rig) -> None:
    wrong = ["progress=3", '{"progres": 3}', '{"progress": "3"}', '{"progress": -1}', '{"note": "x"}', "{}", "[1]"]
    long = json.dumps({"progress": 1, "note": "x" * MAX_REPORT_LINE_BYTES})
    text = "\n".join([*wrong, long, '{"progress": 4}', *["no"] * MAX_COMPLAINTS]) + "\n"
    outcome, observer = await rig.run(rig.teller(text))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert [json.loads(call.payload) for call in observer.calls] == [{"done": 4}]
    said = observer.stderr.splitlines()
    assert len(said) == MAX_COMPLAINTS
    assert all(line.startswith("blixard: line ") for line in said)
    for part, line in zip(
        ("malformed", "progres`", "$.progress", "non-negative", "progress", "empty", "object"), said, strict=False
    ):
        assert part in line
    assert "MAX_REPORT_LINE_BYTES" in said[len(wrong)]
    assert "line 10" in said[-2]
    assert "ignored silently" in said[-1]


async def test_a_job_gets_more_time(rig: Rig) -> None:
    running = rig.begin(rig.teller('{"extend": 3600}\n', "hang", timeout=60))
    await running.observer.wait(lambda: bool(running.observer.calls))
    until = rig.backend.extend(running.ref, 3600)
    assert until is not None
    assert until / 1e6 > time.time() + 3000
    rig.backend.interrupt(running.ref, StopReason.KILL)
    assert (await running.end()).kind is OutcomeKind.LOST


async def test_a_job_that_gives_no_sign_of_life_is_ended(rig: Rig) -> None:
    running = rig.begin(rig.teller('{"heartbeat": true}\n', "hang", heartbeat_timeout=600))
    await running.observer.wait(lambda: bool(running.observer.calls))
    let_time_pass(600)
    outcome = await running.end()
    assert [call.kind for call in running.observer.calls] == ["heartbeat"]
    assert outcome.kind is OutcomeKind.TIMED_OUT
    assert outcome.error is not None
    assert outcome.error.type == "HeartbeatTimedOut"
