"""A job falls back to an older form of a call only if the server does not know the newer one."""

import msgspec
import pytest

from blixard.core.services.dispatch.job_calls import decode_payload
from blixard.errors import InvalidRequest
from blixard.testing import fake_job

FIRST_FIELDS = ["position", "name", "started_at", "value"]


class Account:
    def __init__(self):
        self.number = 1

    def read(self, other):
        return other.number


def run_step(**answers):
    with fake_job(answers={"step_records": lambda _: [], **answers}) as job:
        return job.context.step("read", Account().read, Account())


@pytest.mark.parametrize("later", [[], ["digest"], ["digest", "object_digest"]])
def test_unknown_fields_are_dropped(later):
    report = msgspec.defstruct("StepDone", FIRST_FIELDS + later, forbid_unknown_fields=True)
    stored = []

    def store(payload):
        stored.append(decode_payload(msgspec.Raw(msgspec.json.encode(payload)), report).value)

    assert run_step(step_done=store) == 1
    assert stored == [1]


@pytest.mark.parametrize("kind", ["step_records", "step_done"])
@pytest.mark.parametrize("field", ["value", "payload"])
def test_a_refusal_is_raised_at_once(kind, field):
    sent = []

    def refuse(payload):
        sent.append(payload)
        raise InvalidRequest("refused", field=field)

    with pytest.raises(InvalidRequest, match="refused"):
        run_step(**{kind: refuse})
    assert len(sent) == 1
