"""Only what a job chose to put into a step's report is searched for its secrets."""

from types import SimpleNamespace

import msgspec
import pytest

from blixard.domain.step import StepDone, StepFailed
from blixard.errors import InvalidRequest
from blixard.execution.backends.masking import Masker
from blixard.execution.worker.job_calls import _check_payload


def check(kind, payload):
    _check_payload(Masker(["5400"]), SimpleNamespace(kind=kind, payload=msgspec.json.encode(payload)))


def test_a_secret_may_occur_in_generated_fields():
    check("step_done", StepDone(5400, "read", 1754001, msgspec.Raw(b"1"), "a5400f"))
    check("step_failed", StepFailed(5400, "read", "a5400f", ""))
    check("step_results", 5400)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        ("step_done", StepDone(0, "read", 0, msgspec.Raw(b'"pin 5400"'))),
        ("step_done", StepDone(0, "read 5400", 0, msgspec.Raw(b"1"))),
        ("step_done", {"unknown": "5400"}),
        ("step_failed", StepFailed(0, "read 5400", "a", "")),
    ],
)
def test_a_secret_in_a_name_or_result_is_refused(kind, payload):
    with pytest.raises(InvalidRequest, match="secrets"):
        check(kind, payload)
