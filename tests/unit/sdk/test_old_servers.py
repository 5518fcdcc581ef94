"""A job does not take the refusal of a call for a server that lacks it."""

import pytest

from blixard.errors import InvalidRequest
from blixard.testing import fake_job


class Account:
    def __init__(self):
        self.number = 1

    def read(self, other):
        return other.number


def run_step(**answers):
    with fake_job(answers={"step_records": lambda _: [], **answers}) as job:
        return job.context.step("read", Account().read, Account())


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
