"""A result in parts gets the checks of every other result."""

import msgspec
import pytest

from blixard.domain.job_io import step_parts
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.step import StepDone, StepPart
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.execution.backends.masking import Masker
from blixard.execution.worker.job_calls import screen_call

REPORT = JobCall(1, "step_done", msgspec.json.encode(StepDone(0, "read", 0, msgspec.Raw(b"null"), is_in_parts=True)))


def collect(*parts):
    collected = step_parts.StepParts()
    for part in parts:
        collected.add(msgspec.json.encode(StepPart(*part)))
    return collected.take_result(REPORT)


def test_a_secret_may_span_two_parts():
    result = collect((0, 0, b'"pin 54'), (1, 0, b"other"), (0, 7, b'00"'))
    with pytest.raises(InvalidRequest, match="secrets"):
        screen_call(Masker(["5400"]), step_parts.join_result(REPORT, result))


@pytest.mark.parametrize("data", [b'"open', b'"\xff"', b"1 2"])
def test_the_result_must_be_json(data):
    with pytest.raises(InvalidRequest, match="not valid JSON"):
        step_parts.join_result(REPORT, collect((0, 0, data)))


def test_parts_must_be_in_order():
    with pytest.raises(InvalidRequest, match="in order"):
        collect((0, 0, b"a"), (0, 2, b"b"))


def test_unreported_parts_are_bounded(monkeypatch):
    monkeypatch.setattr(step_parts, "MAX_HISTORY_BYTES", 5)
    with pytest.raises(LimitExceeded, match="MAX_HISTORY_BYTES"):
        collect((0, 0, b"abc"), (1, 0, b"abc"))
