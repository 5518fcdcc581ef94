"""With the default encoding, a value arrives equal or is refused, and other clients see the same JSON as with json."""

import collections
import datetime as dt
import functools
import math
import types
from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path, PureWindowsPath
from typing import Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pytest
from hypothesis import Phase, assume, example, given, settings
from hypothesis import strategies as st

from blixard import Executor, JobFailed, ValueRefused
from blixard.domain.values.call_values import CallCodec
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.json_text import encode_json
from blixard.domain.values.stored_types import COLLECTIONS, LEAVES, MAPPINGS
from blixard.domain.values.typed_json import attach_types, find_types
from blixard.testing import inline
from tests.unit.sdk import value_jobs as jobs
from tests.unit.sdk.value_jobs import Event, Label, Packed, Plan, Point, Row, Size, app

TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=4) | st.sampled_from(["$ref", "$as-is", "null"])
ZONES = st.sampled_from([None, dt.UTC, dt.timezone(dt.timedelta(seconds=-3601)), ZoneInfo("Europe/Berlin")])
DECIMALS = st.decimals(allow_nan=False)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT
STANDARD = st.one_of(
    SCALARS,
    DECIMALS,
    st.uuids(),
    st.dates(),
    st.datetimes(timezones=ZONES),
    st.times(timezones=ZONES),
    st.timedeltas(),
    st.binary(max_size=4),
    st.fractions(),
    st.complex_numbers(allow_nan=False),
    st.ip_addresses(),
    st.sampled_from([math.inf, Path("a/b"), PureWindowsPath("C:/a"), ZoneInfo("UTC")]),
)
OWN = st.one_of(
    st.sampled_from([*Plan, Size.SMALL, Label(Size.SMALL)]),
    st.builds(Event, DECIMALS, st.integers(0, 1)),
    st.builds(Packed, DECIMALS),
    st.builds(Point, STANDARD),
    st.builds(Row, st.tuples(STANDARD), st.sampled_from(Plan)),
)


def nest(leaves):
    keys = [TEXT, st.integers(), st.dates(), st.tuples(st.integers(), DECIMALS), st.none() | st.booleans()]
    return st.recursive(
        leaves,
        lambda inner: st.one_of(
            st.lists(inner, max_size=3),
            st.lists(leaves, min_size=17, max_size=20),
            st.sets(leaves | st.tuples(leaves), max_size=3),
            st.frozensets(leaves, max_size=3),
            st.lists(inner, max_size=2).map(collections.deque),
            *(st.dictionaries(key, inner, max_size=3) for key in keys),
        ),
        max_leaves=25,
    )


VALUES = nest(STANDARD | OWN) | st.builds(Row, nest(STANDARD)) | st.just(collections.Counter("aab"))
PLAIN = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3))
CODEC = CallCodec(jobs.echo.template.function).result


def describe(value):
    """Return a form that is equal only for equal values of the same types."""
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, map(describe, value)))
    if isinstance(value, dict):
        return type(value), [describe(item) for item in value.items()]
    if isinstance(value, list | tuple | collections.deque):
        return type(value), list(map(describe, value))
    return (Row, describe(value.content), value.plan) if isinstance(value, Row) else repr(value)


@pytest.fixture
def submitted():
    jobs.calls.clear()
    with inline(app, replay=True) as submissions:
        yield submissions


@given(VALUES)
@example(dt.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))
@example([math.nan, None, Decimal("sNaN"), "1", Decimal(1), bytearray(b"a")])
def test_a_value_arrives_with_its_types(value):
    assert describe(CODEC.read(CODEC.write(value))) == describe(value)


@given(VALUES)
def test_the_json_is_that_of_the_json_encoding(value):
    try:
        converted = encode_json(value)
    except (TypeError, ValueError):
        assume(False)
    assume("-1 day, 82799" not in repr(value) and "seconds=82799" not in repr(value) and "Berlin" not in repr(value))
    assert CODEC.write(value) == converted


def test_a_finite_numpy_float_stays_a_number_beside_a_value_with_a_type():
    assert CODEC.write([np.float32(1.5), np.float32("inf"), Decimal(1)]) == b'[1.5,"inf","1"]'


@settings(max_examples=15, phases=[Phase.generate])  # Each example runs twenty jobs, so shrinking would take minutes.
@given(VALUES, nest(STANDARD))
def test_a_value_arrives_through_every_place(value, standard):
    with inline(app, replay=True), Executor(app) as executor:
        handle, waiting = jobs.echo.submit(value), jobs.through_signal.submit()
        waiting.signal("value", standard)
        arrived = [
            handle.result(),
            jobs.echo.handle(app.client.rerun(handle.id)).result(),
            jobs.echo.submit(handle).result(),
            jobs.first.submit(jobs.echo.submit_batch([value])).result(),
            *jobs.each.submit(value).stream(),
            *jobs.through_step.submit(value).result()[:1],
            jobs.echo.handle(jobs.through_child.submit(value).result()).result(),
            jobs.through_workflow.submit(value, 2).result(),
            executor.submit(jobs.echo, value).result(),
        ]
        assert list(map(describe, arrived)) == [describe(value)] * 9
        assert jobs.through_step.submit(value).result()[1] == value
        assert list(executor.map(jobs.echo, [1, value], chunksize=2)) == [1, value]
        assert describe(waiting.result()) == describe(standard)
        assert describe(app.handle(jobs.unannotated.submit(standard).id).result()) == describe(standard)


@given(PLAIN)
def test_plain_json_has_no_types_whatever_the_annotation(value):
    for function in (jobs.echo, jobs.show, jobs.unannotated):
        data = function.template.encode([value], {})
        assert (data, find_types(data)) == (msgspec.json.encode([[value], {}]), None)


def test_annotations_do_not_convert_plain_json(submitted):
    assert jobs.show.submit("10", (1, 2), {"$ref": 1}).result() == "('10', [1, 2], {'$ref': 1})"
    assert jobs.show.submit(1, ratio=Decimal(1)).result() == "(1, None, Decimal('1'))"
    assert submitted[1].kwargs == {"ratio": Decimal(1)}


@pytest.mark.parametrize(
    "value",
    [
        collections.defaultdict(list, a=[1]),
        collections.OrderedDict(a=1),
        collections.Counter("ab"),
        collections.UserList([1]),
        types.MappingProxyType({"a": 1}),
        {Size.SMALL: Size.SMALL},
        [np.float32(1.5), np.int64(2), np.bool_(True)],
    ],
)
def test_a_value_that_equals_its_json_needs_no_types(value):
    data = jobs.unannotated.template.encode([value], {})
    assert (msgspec.json.decode(data), find_types(data)) == ([[value], {}], None)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ([Row(1)], r"argument value\[0\]: the value is of type Row, but has no type annotation"),
        ({Plan.FREE: 1}, "its key <Plan.FREE: 'free'> is of type Plan"),
        ({"a": object()}, r"argument value\['a'\]: the value is of type object, which is not serializable"),
        ({1: 1, "1": 2}, "two dictionary keys both become '1'"),
        (["\ud800"], "cannot be encoded as UTF-8"),
    ],
)
def test_other_arguments_are_refused_before_anything_is_stored(submitted, value, reason):
    with pytest.raises(ValueRefused, match=reason):
        jobs.unannotated.submit(value)
    assert len(submitted) == 0


ID = UUID(int=7)


class Order(TypedDict):
    id: str
    price: Decimal


def annotate(annotation):
    def function(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    return function


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (str, ID, "is of type UUID, but is annotated as str"),
        (int | str | None, Decimal(1), "'1' is of type Decimal"),
        (str | list[str], dt.datetime(2024, 1, 1, tzinfo=ZoneInfo("UTC")), "is of type datetime"),
        (dict[str, int], {"a": 1, 7: 1}, "the key 7 is not a string"),
        (Mapping[str, Any] | None, {ID: 1}, "is of type UUID"),
        (Sequence[str], ["a"] * 20 + [ID], r"\[20\]: .* UUID"),
        (tuple[Decimal, str], (Decimal(1), ID), r"\[1\]: .* UUID"),
        (list[dict[str, str]], [{"day": dt.date.min}] * 20, r"\[0\]\['day'\]: .* date"),
        (Order, {"price": Decimal(1), "id": ID}, r"\['id'\]: .* UUID"),
    ],
)
def test_a_value_is_refused_if_its_annotation_expects_the_string_of_its_json(annotation, value, reason):
    codec = CallCodec(annotate(annotation))
    with pytest.raises(ValueRefused, match=reason):
        codec.write_call([value], {})
    by_name = CallCodec(None).write_call([value], {})
    with pytest.raises(NotCarried, match=reason):
        codec.read_call(*msgspec.json.decode(by_name), find_types(by_name))
    result = codec.result.write(value, is_output=True)
    with pytest.raises(NotCarried, match=reason):
        codec.result.read(result)
    converting = CallCodec(annotate(annotation), keeps_types=False)
    assert converting.write_call([value], {}) == encode_json([[value], {}])
    assert converting.result.read(result) == msgspec.json.decode(result)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((each, ID) for each in (Any, object, str | UUID, str | Any, str | Exception, "str | Unknown")),
        (str, Path("a")),
        (float, Decimal(1)),
        (list[str], {"a"}),
        (list[str] | list[UUID], [ID]),
        (dict, {7: ID}),
        (dict[str, Any], {Size.SMALL: {7: ID}}),
        (dict[str | int, str], {7: Size.SMALL}),
        (dict[str | None, int], {None: 1}),
        (dict[str | tuple[int, int], int], {(1, 2): 1}),
        (dict[str, int] | dict[int, int], {7: 1}),
        (Order, {"id": "a", "price": Decimal(1), "other": ID}),
    ],
)
def test_other_annotations_let_a_value_keep_its_type(annotation, value):
    codec = CallCodec(annotate(annotation))
    data = codec.write_call([value], {})
    assert codec.read_call(*msgspec.json.decode(data), find_types(data)) == ([value], {})
    assert codec.result.read(codec.result.write(value, is_output=True)) == value


def test_the_refusal_of_a_class_names_the_annotation():
    with pytest.raises(ValueRefused, match="is of type Row, which the annotation int does not name"):
        CallCodec(annotate(int)).write_call([Row(1)], {})


def test_a_decorator_may_take_other_types_than_its_function():
    codec = CallCodec(functools.wraps(annotate(str))(lambda value: value))
    assert find_types(codec.write_call([ID], {}))


def test_a_call_or_chain_that_expects_strings_is_refused(submitted):
    with pytest.raises(ValueRefused, match="argument prices: the key 7 is not a string") as caught:
        jobs.look_up.submit({7: 1}, "7")
    assert "encoding='json'" in caught.value.hint
    assert len(submitted) == 0
    assert jobs.look_up.options(encoding="json").submit({7: 1}, Decimal(7)).result() == 1
    made = jobs.unannotated.submit(ID)
    for handle in (jobs.look_up.submit({}, made), jobs.join.submit(["a", made])):
        with pytest.raises(JobFailed, match="is of type UUID, but is annotated as str"):
            handle.result()


@pytest.mark.usefixtures("submitted")
def test_a_step_that_is_not_the_string_that_it_declares_is_not_repeated():
    handle = jobs.step_to_text.submit()
    with pytest.raises(JobFailed, match="step 'text' cannot be read: '7' is of type Decimal"):
        handle.result()
    jobs.calls.append("declared")
    handle.retry()
    assert (handle.result(), jobs.calls.count("text")) == ("7", 1)


def test_a_circular_value_is_refused():
    value = [Decimal(1)]
    value += [value, value]
    with pytest.raises(ValueRefused, match="circular reference"):
        jobs.echo.template.encode([value], {})


@pytest.mark.usefixtures("submitted")
def test_any_generic_class_names_its_arguments():
    assert jobs.through_returned_handle.submit(collections.defaultdict(list, row=Row(1))).result() == Row(1)


@pytest.mark.usefixtures("submitted")
def test_a_constructor_does_not_change_the_fields_again():
    assert jobs.grown.submit(jobs.Grown(1)).result().size == 2


@pytest.mark.usefixtures("submitted")
def test_an_unannotated_result_is_kept_but_its_reader_refuses_it():
    handle = jobs.make_unannotated_row.submit()
    with pytest.raises(ValueRefused, match="the value is of type Row, but has no type annotation"):
        handle.result()
    with pytest.raises(ValueRefused, match="type Row") as caught:
        app.handle(handle.id).result()
    assert "f.handle(id)" in caught.value.hint
    assert app.handle(handle.id, encoding="json").result() == {"content": 1, "plan": "free"}
    assert jobs.echo.handle(handle.id).result() == Row(1)


@pytest.mark.usefixtures("submitted")
def test_the_annotations_of_a_chain_may_differ():
    rows = jobs.make_rows.submit()
    assert jobs.count_plans.submit(rows).result() == ["free"]
    assert jobs.count_plans.submit([jobs.first.submit(rows)]).result() == ["free"]
    assert jobs.show.submit(1, jobs.unannotated.submit((1, 2))).result() == "(1, [1, 2], None)"
    assert jobs.unannotated.submit(jobs.echo.submit(Size.SMALL)).result() == "small"
    with pytest.raises(JobFailed, match="argument value: the value is of type Row, but has no type annotation"):
        jobs.unannotated.submit(rows).result()


@pytest.mark.usefixtures("submitted")
def test_a_refused_step_result_is_stored_and_its_step_is_not_repeated():
    handle = jobs.charge.submit()
    with pytest.raises(JobFailed, match=r"the result of step 'charge' cannot be read(.|\n)*returns=Row"):
        handle.result()
    assert handle.detail().attempt == 1
    jobs.calls.append("declared")
    handle.retry()
    assert handle.result() == Row(Decimal(5))
    assert jobs.calls.count("charge") == 1


@pytest.mark.usefixtures("submitted")
@pytest.mark.parametrize("sent", [Row(1), {"content": 1}, {"content": 1, "plan": Plan.FREE}])
def test_a_wait_converts_a_signal_to_its_declared_type(sent):
    handle = jobs.approve.submit(True)
    handle.signal("value", sent)
    assert handle.result() == repr(Row(1))


@pytest.mark.usefixtures("submitted")
def test_a_wait_without_a_type_refuses_an_object():
    handle = jobs.approve.submit(False)
    handle.signal("value", Row(1))
    with pytest.raises(JobFailed, match="returns=Row"):
        handle.result()


@pytest.mark.usefixtures("submitted")
def test_the_json_encoding_converts_arguments_steps_and_results():
    handle = jobs.converted.submit(jobs.echo.submit(Decimal(3)))
    assert handle.result() == app.handle(handle.id).result() == ["3", "1", "2"]
    assert jobs.echo.options(encoding="json").submit(Decimal(1)).result() == "1"


def test_the_types_of_a_large_value_are_small():
    rows = [{"id": n, "price": None if n * n % 7 == 2 else Decimal(n)} for n in range(20_000)]
    data = CODEC.write(rows)
    assert len(find_types(data)) < 1000
    assert CODEC.read(data) == rows


def test_too_many_types_are_refused(monkeypatch):
    monkeypatch.setattr("blixard.domain.values.stored_types.MAX_TYPES_BYTES", 100)
    with pytest.raises(ValueRefused, match="MAX_TYPES_BYTES"):
        jobs.echo.template.encode([[[Decimal(1)] * (n % 16) for n in range(100)]], {})


NAMES = [*LEAVES, *COLLECTIONS, *MAPPINGS, "class", "model", "key", "table", "as-is", "annotated", "Row", "Plan", "0"]
NODES = st.recursive(st.sampled_from([None, True, 1, "os.system", *NAMES]), lambda inner: st.lists(inner, max_size=4))


@given(PLAIN, NODES.map(lambda node: msgspec.json.encode(node).decode()) | TEXT | TEXT.map("~{}".format))
@example("1e999999999", '"Fraction"')
@example("../../etc/passwd", '"ZoneInfo"')
def test_forged_types_give_a_value_or_a_refusal(value, forged):
    try:
        arrived = CODEC.read(attach_types(msgspec.json.encode(value), forged))
    except NotCarried as error:
        assert str(error)  # noqa: PT017 -- either outcome is right
    else:
        assert not callable(arrived)
