"""An explicit ``encoding="typed"``: what a function is annotated with comes back equal, and of the same type."""

from __future__ import annotations

import collections
import dataclasses
import datetime as dt
import enum
import fractions
import ipaddress
import math
import sys
import typing
import uuid
from collections.abc import AsyncIterator, Generator, Iterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.values.call_values import CallCodec
from blixard.domain.values.converters import WORD, NotCarried
from blixard.domain.values.typed_calls import get_call_types
from blixard.errors import InvalidRequest
from blixard.sdk.submitting.arguments import check_signature

T = TypeVar("T")


class Plan(enum.Enum):
    FREE = "free"
    PRO = ("pro", 1)


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass(frozen=True)
class Node:
    net: Decimal
    children: tuple[Node, ...] = ()
    count: int = dataclasses.field(init=False, default=0)

    def __post_init__(self) -> None:
        object.__setattr__(self, "count", len(self.children))


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


class Counted(msgspec.Struct, frozen=True, rename="camel"):
    of_days: dict[dt.date, int]


@attrs.frozen
class Place:
    path: Path
    _size: int


class Pair(NamedTuple):
    first: complex
    second: bytes = b""


class Rates(TypedDict, total=False):
    low: Decimal
    high: Decimal


@dataclasses.dataclass
class Grown:
    """A copy of it is another one."""

    size: int

    def __post_init__(self) -> None:
        self.size += 1


ZONES = st.sampled_from([None, dt.UTC, dt.timezone(dt.timedelta(hours=-3)), ZoneInfo("Europe/Berlin")])
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=5) | st.sampled_from(["$x", "1", "null", "NaN"])
LEAVES: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (int, st.integers()),
    (float, st.floats() | st.integers(-9, 9)),
    (str, TEXT),
    (bool, st.booleans()),
    (None, st.none()),
    (Plan, st.sampled_from(Plan)),
    (Level, st.sampled_from(Level)),
    (Right, st.sampled_from([Right.READ, Right.READ | Right.WRITE])),
    (Decimal, st.decimals(allow_nan=False) | st.just(Decimal("NaN"))),
    (complex, st.complex_numbers()),
    (bytes, st.binary(max_size=5)),
    (dt.date, st.dates()),
    (dt.time, st.times(timezones=ZONES)),
    (dt.timedelta, st.timedeltas()),
    (dt.datetime, st.datetimes(timezones=ZONES, allow_imaginary=False)),
    (uuid.UUID, st.uuids()),
    (Path, TEXT.map(Path)),
    (fractions.Fraction, st.fractions()),
    (ipaddress.IPv4Address, st.ip_addresses(v=4)),
    (Literal["a", 1], st.sampled_from(["a", 1])),
    (
        Node,
        st.builds(Node, st.decimals(allow_nan=False), st.lists(st.builds(Node, st.just(Decimal("1.0")))).map(tuple)),
    ),
    (Counted, st.builds(Counted, st.dictionaries(st.dates(), st.integers(), max_size=2))),
    (Place, st.builds(Place, TEXT.map(Path), st.integers())),
    (Pair, st.builds(Pair, st.complex_numbers(allow_nan=False), st.binary(max_size=3))),
    (Rates, st.fixed_dictionaries({}, optional={"low": st.decimals(), "high": st.decimals()})),
]
KEYS = [leaf for leaf in LEAVES if leaf[0] not in {Counted, Rates}]


@st.composite
def annotated(draw: st.DrawFn, depth: int = 3) -> tuple[Any, Any]:
    """Return an annotation and a value that fits it."""
    kind = draw(st.sampled_from(["leaf", "list", "tuple", "places", "set", "dict", "union", "box", "sequence"]))
    if kind == "leaf" or not depth:
        annotation, values = draw(st.sampled_from(LEAVES))
        return annotation, draw(values)
    if kind in {"set", "dict"}:
        key, keys = draw(st.sampled_from(KEYS))
        found = draw(st.sets(keys, max_size=3))
        if kind == "set":
            return set[key], found
        annotation, value = draw(annotated(depth - 1))
        return Mapping[key, annotation], dict.fromkeys(found, value)
    annotation, value = draw(annotated(depth - 1))
    match kind:
        case "list":
            return list[annotation], [value] * draw(st.integers(0, 3))
        case "tuple":
            return tuple[annotation, ...], (value,) * draw(st.integers(0, 3))
        case "sequence":
            return Sequence[annotation], draw(st.sampled_from([[value], (value,)]))
        case "box":
            return Annotated[Box[annotation], "a note"], Box(value)
    other, another = draw(annotated(depth - 1))
    if kind == "places":
        return tuple[annotation, other], (value, another)
    union = typing.Union[annotation, None, other]  # noqa: UP007 - None | None is an error
    return union, draw(st.sampled_from([value, None, another]))


def function_of(annotation: Any) -> Any:
    def function(value: object) -> object:
        return value

    function.__annotations__ = {"value": annotation, "return": annotation}
    return function


def inline(function: Any) -> CallCodec:
    """Return the codec of a job that was stored before 0.10, which has only the inline layout."""
    return CallCodec(function, is_inline=True, keeps_types=False)


def carried(annotation: Any, value: object) -> Any:
    """Return what a function gets that is given a value, and what its caller gets that it returns to."""
    codec = inline(function_of(annotation))
    args, _ = codec.read_call(*msgspec.json.decode(codec.write_call((value,), {})), None)
    assert alike(codec.result.read(codec.result.write(args[0])), args[0])
    return args[0]


def alike(one: Any, other: Any) -> bool:
    """Say whether two values are equal, and of the same types all the way down; NaN is NaN, and a set has no order."""
    if type(one) is not type(other):
        return False
    if isinstance(one, set | frozenset):
        return len(one) == len(other) and sorted(map(repr, one)) == sorted(map(repr, other))
    if isinstance(one, dict):
        return len(one) == len(other) and all(map(alike, one.items(), other.items()))
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(alike, one, other))
    if isinstance(one, Box):
        return alike(one.content, other.content)
    return repr(one) == repr(other)


@given(annotated())
def test_a_value_arrives_as_it_was(pair: tuple[Any, Any]) -> None:
    annotation, value = pair
    assert alike(carried(annotation, value), value)


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers() | TEXT, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner)
    )
)
def test_plain_json_arrives_as_it_was_whatever_the_annotation_says(value: object) -> None:
    for annotation in (Any, Decimal, dict[str, Any], str | Path, dict[str, Decimal] | float, "Missing", object()):
        assert alike(carried(annotation, value), value)


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (Any, Decimal(1), "argument value: the value is of type Decimal, but has no type annotation"),
        (Any, {1: 2}, "argument value: its key 1 is of type int, but has no type annotation"),
        (
            dict[Path, int],
            {Decimal(1): 2},
            r"argument value: its key Decimal\('1'\) is of type Decimal, but is annotated",
        ),
        (Any, [{"a": (1,)}], r"argument value\[0\]\['a'\]: the value is of type tuple, but has no type annotation"),
        (Any, math.nan, "JSON does not support NaN"),
        (dt.date, dt.datetime(2024, 2, 29, tzinfo=dt.UTC), "the value is of type datetime, but is annotated as date"),
        (str, Plan.FREE, "the value is of type Plan, but is annotated as str"),
        ("Unknown", Decimal(1), "its annotation 'Unknown' cannot be evaluated: name 'Unknown' is not defined"),
        (object, object(), "the value is of type object, but has no type annotation"),
        (Grown, Grown(1), "the value does not survive a round trip through Grown"),
        (list[Path], [Path("\ud800")], "cannot be encoded as UTF-8"),
        (Box[Decimal], Box({1}), r"argument value\.content: the value is of type set, but is annotated as Decimal"),
    ],
)
def test_what_cannot_be_carried_is_refused_with_its_place_and_the_reason(
    annotation: Any, value: object, reason: str
) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        inline(function_of(annotation)).write_call((value,), {})
    with pytest.raises(NotCarried):
        inline(function_of(annotation)).result.write(value)


def test_a_name_that_only_type_checkers_know_hides_no_other_annotation() -> None:
    """Since Python 3.14 such a name needs no future import, and is an error once it is asked for."""
    head = "" if sys.version_info >= (3, 14) else "from __future__ import annotations\n"
    names: dict[str, Any] = {"Decimal": Decimal, "__name__": __name__}
    exec(compile(f"{head}def job(x: Unknown, y: Decimal): ...", "job", "exec", dont_inherit=True), names)
    assert inline(names["job"]).write_call([1, Decimal(1)], {}) == b'[[1,"1"],{}]'
    check_signature(names["job"], [1, 2], {})


class TypeAliasType:
    """As Python has it since 3.12: ``type Json = None | str | list[Json] | dict[str, Json]``."""

    @property
    def __value__(self) -> object:
        return None | str | list[self] | dict[str, self]  # type: ignore[valid-type]  # it is recursive

    def __repr__(self) -> str:
        return "Json"


def test_annotations_without_a_meaning_let_plain_json_pass_and_say_why_others_do_not() -> None:
    for annotation, reason in (
        (TypeAliasType(), "its annotation 'Json' is recursive"),
        (dict[str], "not enough values to unpack"),  # type: ignore[misc]  # that is the mistake
        ("1 / 0", "division by zero"),
        (typing.Iterator, "which is not serializable"),
        (typing.Generator, "which is not serializable"),
        (typing.Awaitable, "which is not serializable"),
    ):
        assert carried(annotation, {"a": [None, "b"]}) == {"a": [None, "b"]}
        with pytest.raises(InvalidRequest, match=reason):
            carried(annotation, {"a": Decimal(1)})


def test_two_classes_of_a_union_with_one_name_cannot_be_told_apart() -> None:
    other = dataclasses.make_dataclass("Node", ["net"])
    with pytest.raises(InvalidRequest, match="two types named Node") as caught:
        inline(function_of(Node | other)).write_call((other(1),), {})
    assert caught.value.hint == "rename one of the types"


def test_a_value_that_holds_itself_is_refused() -> None:
    value: list[object] = []
    value.append(value)
    for annotation in (Any, list[Any]):
        with pytest.raises(InvalidRequest, match="the value contains a circular reference"):
            inline(function_of(annotation)).write_call((value,), {})


def test_the_form_is_that_of_json_and_a_type_is_named_only_where_it_would_be_read_as_another() -> None:
    def text(annotation: Any, value: object) -> str:
        return inline(function_of(annotation)).result.write(value).decode()

    assert text(dict[dt.date, Decimal], {dt.date(2024, 2, 29): Decimal("1.50")}) == '{"2024-02-29":"1.50"}'
    assert text(str | Path, "a.csv") == '"a.csv"'
    assert text(str | Path, Path("a.csv")) == '{"$Path":"a.csv"}'
    assert text(set[str], set("cab")) == '["a","b","c"]'
    assert text(Counted, Counted({})) == '{"ofDays":{}}'
    assert text(dict[tuple[int, int], str], {(1, 2): "x"}) == '{"[1,2]":"x"}'
    assert (
        text(dt.datetime, dt.datetime(2024, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")))
        == '"2024-07-01T00:00:00+02:00[Europe/Berlin]"'
    )


def call(plan: Plan, /, net: Decimal, *rest: dt.date, scale: float | None = None, **named: Path) -> None: ...


def test_each_argument_has_its_own_annotation_however_it_is_passed() -> None:
    types, day = inline(call), dt.date(2024, 2, 29)
    for args, kwargs in (
        ((Plan.PRO, Decimal(1), day, day), {"scale": 1.5, "file": Path("a")}),
        ((Plan.FREE,), {"net": Decimal(1)}),
    ):
        assert types.read_call(*msgspec.json.decode(types.write_call(args, kwargs)), None) == (list(args), kwargs)


def test_words_of_a_command_line_mean_what_the_annotations_say() -> None:
    words = [{WORD: word} for word in ("free", "0.10", "2024-02-29")]
    read = inline(call).read_call(words, {"scale": {WORD: "2"}, "file": {WORD: "7"}}, None)
    assert repr(read) == repr(([Plan.FREE, Decimal("0.10"), dt.date(2024, 2, 29)], {"scale": 2, "file": Path("7")}))
    for annotation, word, value in (
        (str, "123", "123"),
        (Any, "123", 123),
        (Any, "a b", "a b"),
        (int | str, "123", 123),
        (str | int, "a", "a"),
        (list[Decimal], "[1, 2]", [Decimal(1), Decimal(2)]),
        (Level, "HIGH", Level.HIGH),
        (Level, "2", Level.HIGH),
        (bytes, "abc", b"abc"),
        (Decimal | None, "null", None),
        (dt.timedelta, "90", dt.timedelta(seconds=90)),
        (Rates, '{"low": 1.5}', {"low": Decimal("1.5")}),
    ):
        [found], _ = inline(function_of(annotation)).read_call([{WORD: word}], {}, None)
        assert (found, type(found)) == (value, type(value))
    with pytest.raises(NotCarried, match=r"argument value: 'x' is not a valid int"):
        inline(function_of(int)).read_call([{WORD: "x"}], {}, None)


@pytest.mark.parametrize(
    ("annotation", "plain", "reason"),
    [
        (Decimal, "abc", "'abc' is not a valid Decimal"),
        (Plan, "gold", "'gold' is not a valid Plan"),
        (Node, {"net": 1, "gross": 2}, "Node has no field 'gross'"),
        (Node, {}, "missing 1 required positional argument: 'net'"),
        (list[int], 3, r"3 is not a valid list\[int\]"),
        (Node | int, "x", r"'x' is not a valid Node \| int"),
    ],
)
def test_json_of_others_that_does_not_fit_is_refused(annotation: Any, plain: object, reason: str) -> None:
    with pytest.raises(NotCarried, match=reason):
        inline(function_of(annotation)).read_call([plain], {}, None)


def test_json_of_others_is_read_by_the_annotations() -> None:
    [node], _ = inline(function_of(Node)).read_call([{"net": 1.5, "children": [{"net": "2"}]}], {}, None)
    assert node == Node(Decimal("1.5"), (Node(Decimal(2)),))


def counts() -> Generator[Decimal, None, Path]:
    yield Decimal(1)
    return Path("a")


def days() -> Iterator[dt.date]:
    yield dt.date(2024, 2, 29)


async def later() -> AsyncIterator[Decimal]:
    yield Decimal(1)


async def one() -> Decimal:
    return Decimal(1)


def test_what_a_generator_yields_and_what_it_returns_have_their_own_types() -> None:
    assert [
        (get_call_types(each).yielded.name, get_call_types(each).returned.name) for each in (counts, days, later, one)
    ] == [
        ("Decimal", "Path"),
        ("date", "None"),
        ("Decimal", "None"),
        ("Any", "Decimal"),
    ]


def test_numbers_of_numpy_are_numbers_unless_they_are_annotated_as_their_own() -> None:
    assert type(carried(float, np.float64(1.5))) is float
    assert type(carried(Any, np.int32(1))) is int
    assert type(carried(np.float32, np.float32(1.5))) is np.float32
    with pytest.raises(InvalidRequest, match="the value is of type ndarray"):
        carried(Any, np.zeros(2))


def test_collections_of_the_standard_library_keep_their_class() -> None:
    for annotation, value in (
        (collections.Counter[str], collections.Counter("abca")),
        (collections.deque[Decimal], collections.deque([Decimal(1)])),
        (collections.OrderedDict[int, int], collections.OrderedDict({1: 2})),
        (typing.Optional[Box], Box(1)),  # noqa: UP045 - as programs write it, too
    ):
        assert alike(carried(annotation, value), value)


def test_plain_values_are_written_in_one_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    codec = inline(function_of(list[dict[str, int | None]]))
    annotation = codec.result.get_annotation()
    passes = []
    write = annotation.write
    monkeypatch.setattr(annotation, "write", lambda value: passes.append(value) or write(value))
    assert codec.result.write([{"a": 1, "b": None}]) == b'[{"a":1,"b":null}]'
    assert len(passes) == 1
