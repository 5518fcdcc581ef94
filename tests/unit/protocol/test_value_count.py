"""The values of a request are counted before it is decoded, except those that the server never decodes."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.rules.limits import MAX_BATCH_JOBS, MAX_GRAPH_JOBS, MAX_REQUEST_VALUES, MIB
from blixard.errors import LimitExceeded
from blixard.protocol import routes
from blixard.protocol.transport import value_count
from blixard.protocol.transport.value_count import check_value_count, count_values

texts = st.text('",[{\\x', max_size=6)
values = st.recursive(
    st.integers() | texts, lambda inner: st.lists(inner) | st.dictionaries(texts, inner), max_leaves=9
)


def count_decoded(value):
    if not isinstance(value, list | dict):
        return 0
    return max(len(value), 1) + sum(map(count_decoded, value.values() if isinstance(value, dict) else value))


def zeros(count):
    return msgspec.Raw(b"[%s0]" % (b"0," * (count - 1)))


@given(value=values, chunk=st.sampled_from([1, 3, MIB]))
def test_the_count_is_that_of_the_decoded_value(value, chunk):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(value_count, "MIB", chunk)
        assert count_values(msgspec.json.encode(value)) == count_decoded(value)


def test_the_limit_is_exact():
    check_value_count(object, bytes(zeros(MAX_REQUEST_VALUES)))
    with pytest.raises(LimitExceeded, match="MAX_REQUEST_VALUES"):
        check_value_count(object, bytes(zeros(MAX_REQUEST_VALUES + 1)))


REF = ["default", "job", 1]
LARGEST = {
    "submit": {"jobs": [{"arguments": zeros(8_000)}] * MAX_BATCH_JOBS},
    "submit_graph": {"requests": [{"jobs": [{"arguments": zeros(420)}]}] * MAX_GRAPH_JOBS},
    "sync": {"finished": [{"ref": REF, "outcome": {"result": zeros(32_000)}}] * 100},
    "worker_streams": [{"ref": REF, "changes": [["emit", "", 0, [[zeros(32_000)]] * 100]]}],
    "start_program": {"argv": ["," * 3 * MIB]},
}


@pytest.mark.parametrize("name", LARGEST)
def test_arguments_results_and_strings_do_not_count(name):
    (route,) = (route for route in routes.ROUTES if route.name == name)
    body = msgspec.json.encode(LARGEST[name])
    assert body.count(b",") > MAX_REQUEST_VALUES
    check_value_count(route.request, body)


def test_every_request_has_an_outline_or_needs_none():
    for route in routes.ROUTES:
        value_count._make_outline_decoder(route.request)
