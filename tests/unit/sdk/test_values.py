from __future__ import annotations

import base64
import dataclasses
import enum
import pickle
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.sdk.submitting.arguments import check_signature
from blixard.sdk.values import decode_result, encode_arguments
from tests.support.values import AS_JSON, carried

BIG = (1 << 63) - 1
TEXT = st.text(st.characters(exclude_categories=["Cs"]))
PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers(-BIG, BIG) | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(TEXT, inner, max_size=5),
    max_leaves=20,
)


class Handmade:
    def __init__(self, number: int) -> None:
        self.number = number

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Handmade) and other.number == self.number

    __hash__ = None  # type: ignore[assignment]  # mutable, and nobody hashes it


class Unwilling:
    def __reduce__(self) -> str:
        raise RuntimeError("not me")


@given(value=PLAIN, encoding=st.sampled_from(list(Encoding)))
def test_plain_values_arrive_as_they_were(value: object, encoding: Encoding) -> None:
    assert carried(encoding, value) == value


@given(value=PLAIN, encoding=st.sampled_from(list(Encoding)))
def test_plain_results_come_back_as_they_were(value: object, encoding: Encoding) -> None:
    packed = msgspec.msgpack.encode(value) if encoding is Encoding.MSGPACK else pickle.dumps(value)
    text = b'"' + base64.b64encode(packed) + b'"'
    data = msgspec.json.encode(value) if encoding in AS_JSON else text
    assert decode_result(encoding, data) == value


@given(st.binary(max_size=200))
def test_bytes_survive_where_the_encoding_has_them(data: bytes) -> None:
    assert carried(Encoding.MSGPACK, data) == data
    assert carried(Encoding.PICKLE, data) == data
    with pytest.raises(InvalidRequest, match="JSON does not support bytes") as caught:
        encode_arguments(Encoding.JSON, ([{"a": data}],), {})
    assert "encoding='typed' or 'msgpack' or 'pickle'" in (caught.value.hint or "")


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass(frozen=True)
class Pair:
    first: object
    second: object


KEYS = TEXT | st.integers(-3, 3) | st.floats(allow_nan=False) | st.sampled_from([Colour.RED, "red", "1", "1.0", b"a"])
ODD = st.recursive(
    st.none() | st.integers() | st.floats() | TEXT | st.binary(max_size=4) | st.just(Colour.RED),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.tuples(inner, inner)
        | st.dictionaries(KEYS, inner, max_size=4)
        | st.builds(Pair, inner, inner)
    ),
    max_leaves=10,
)


def as_documented(value: object, *, keys_are_text: bool) -> object:
    """Return what the reference says that arrives in place of a value."""
    match value:
        case Colour():
            return value.value
        case Pair():
            return {"first": as_documented(value.first, keys_are_text=keys_are_text)} | {
                "second": as_documented(value.second, keys_are_text=keys_are_text)
            }
        case list() | tuple():
            return [as_documented(item, keys_are_text=keys_are_text) for item in value]
        case dict():
            pairs = [(as_documented(key, keys_are_text=False), item) for key, item in value.items()]
            names = [
                msgspec.json.encode(key).decode().strip('"') if type(key) in {int, float} else key for key, _ in pairs
            ]
            kept = names if keys_are_text else [key for key, _ in pairs]
            assert len(set(kept)) == len(value), "an entry was lost"
            return {
                key: as_documented(item, keys_are_text=keys_are_text)
                for key, (_, item) in zip(kept, pairs, strict=True)
            }
    return value


@given(value=ODD, encoding=st.sampled_from([Encoding.JSON, Encoding.MSGPACK, Encoding.PICKLE]))
def test_what_is_accepted_arrives_as_documented_and_the_rest_is_refused(value: object, encoding: Encoding) -> None:
    try:
        arrived = carried(encoding, value)
    except InvalidRequest as error:
        hint = str(error.hint)
    else:
        hint = None
    if hint is not None:
        assert encoding is not Encoding.PICKLE
        assert "'pickle'" in hint
        return
    wanted = value if encoding is Encoding.PICKLE else as_documented(value, keys_are_text=encoding is Encoding.JSON)
    assert repr(arrived) == repr(wanted)  # which tells 1 from 1.0, and finds NaN equal to itself


@pytest.mark.parametrize("value", [{1: "a", "1": "b"}, {Colour.RED: 1, "red": 2}, [{"a": {0.5: 1, "0.5": 2}}]])
def test_keys_that_json_would_make_the_same_are_refused(value: object) -> None:
    with pytest.raises(InvalidRequest, match="one entry would be lost"):
        encode_arguments(Encoding.JSON, (value,), {})
    assert carried(Encoding.JSON, {1: "a"}) == {"1": "a"}


def test_a_path_gets_the_one_hint_that_helps() -> None:
    with pytest.raises(InvalidRequest) as caught:
        encode_arguments(Encoding.JSON, (Path("a"),), {})
    assert caught.value.hint == "pass str(path), or choose encoding='typed' or 'pickle' for the job"


def test_pickle_carries_objects_of_any_class() -> None:
    assert carried(Encoding.PICKLE, Handmade(3)) == Handmade(3)


def test_arguments_keep_their_names() -> None:
    assert encode_arguments(Encoding.JSON, (1, "a"), {"size": 2}) == b'[[1,"a"],{"size":2}]'


@pytest.mark.parametrize("encoding", [Encoding.JSON, Encoding.MSGPACK])
def test_the_argument_that_cannot_be_written_is_named(encoding: Encoding) -> None:
    with pytest.raises(InvalidRequest, match=rf"argument 1 \(Handmade\) cannot be serialized as {encoding}") as caught:
        encode_arguments(encoding, (1, Handmade(2)), {"ok": 3})
    assert caught.value.field == "arguments"
    assert "'pickle'" in (caught.value.hint or "")
    with pytest.raises(InvalidRequest, match=r"argument shade \(Handmade\)"):
        encode_arguments(encoding, (1,), {"ok": 3, "shade": Handmade(2)})


def test_an_object_whose_own_code_refuses_is_named_too() -> None:
    with pytest.raises(InvalidRequest, match=r"argument 0 \(Unwilling\) cannot be serialized as pickle: not me"):
        encode_arguments(Encoding.PICKLE, (Unwilling(),), {})


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_a_number_that_json_lacks_is_refused_and_not_turned_into_null(value: float) -> None:
    with pytest.raises(InvalidRequest, match="argument 0"):
        encode_arguments(Encoding.JSON, ([value],), {})


def test_arguments_at_the_limit_pass_and_beyond_it_do_not() -> None:
    frame = len(b'[[""],{}]')
    assert len(encode_arguments(Encoding.JSON, ("x" * (MAX_ARGUMENTS_BYTES - frame),), {})) == MAX_ARGUMENTS_BYTES
    with pytest.raises(LimitExceeded, match=f"{MAX_ARGUMENTS_BYTES + 1} bytes") as caught:
        encode_arguments(Encoding.JSON, ("x" * (MAX_ARGUMENTS_BYTES - frame + 1),), {})
    assert "MAX_ARGUMENTS_BYTES" in str(caught.value)


def test_no_result_is_none() -> None:
    assert [decode_result(encoding, None) for encoding in Encoding] == [None] * len(Encoding)
    assert [decode_result(encoding, b"null") for encoding in Encoding] == [None] * len(Encoding)


def test_a_method_is_told_why_it_takes_no_arguments_as_a_job() -> None:
    with pytest.raises(InvalidRequest, match="missing a required argument: 'other'") as caught:
        check_signature(Handmade.__eq__, [Handmade(1)], {})
    assert "use a function or a staticmethod" in (caught.value.hint or "")
    with pytest.raises(InvalidRequest) as caught:
        check_signature(_plain, [], {})
    assert caught.value.hint is None


def _plain(number: int) -> int:
    return number
