"""Subclasses of the types in ``datetime``, as pendulum and freezegun return them."""

import datetime as dt

import msgspec
import pytest

from blixard.client.links.http_link import _encode_query
from blixard.domain.values.json_text import encode_json
from blixard.domain.values.json_view import JsonView
from blixard.protocol.jobs import JobFilter, JobsQuery
from blixard.protocol.transport.decoding import round_trip_request
from blixard.sdk.options import JobOptions


class Moment(dt.datetime):
    def __sub__(self, other):
        raise AssertionError("a library's difference need not behave like a timedelta")


MOMENT = Moment(1970, 1, 1, 1, 0, 2, 3, tzinfo=dt.timezone(dt.timedelta(hours=1)))


def test_run_at():
    options = JobOptions().changed({"run_at": MOMENT}).changed({"priority": 1})
    assert options.model().run_at == 2_000_003


def test_filters():
    assert round_trip_request(JobFilter(since=MOMENT)).since == MOMENT
    assert _encode_query(JobsQuery(since=MOMENT)) == {"since": "1970-01-01T01:00:02.000003+01:00"}


def test_an_annotation_with_a_replaced_class():
    request = msgspec.defstruct("Request", [("since", Moment | None), ("until", Moment | None)])(MOMENT, None)
    assert round_trip_request(request) == request


def test_a_reply_converts_to_a_dict():
    reply = msgspec.defstruct("Reply", [("at", Moment)], bases=(JsonView, msgspec.Struct))(MOMENT)
    assert dict(reply) == {"at": MOMENT.isoformat()}


@pytest.mark.parametrize("base", [dt.datetime, dt.date, dt.time, dt.timedelta])
def test_json_values(base):
    subclass = type("Subclass", (base,), {})
    assert encode_json(subclass(1, 2, 3)) == encode_json(base(1, 2, 3))
