"""Changes that are found in one context give an equal result in a fresh one."""

import collections
import dataclasses
import datetime as dt
import enum
import threading
import types
from decimal import Decimal

import httpx
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.agents.plain_data import apply_edit, copy_data, list_edits
from blixard.domain.values.converters import NotCarried


class Size(enum.Enum):
    LARGE = 1


@dataclasses.dataclass
class Item:
    name: str
    size: Size | None = None


class Customer(pydantic.BaseModel):
    name: str = "Ann"
    items: list[Item] = []
    _visits: int = 0


@dataclasses.dataclass
class Visit:
    key: str = "hunter2"
    items: list = dataclasses.field(default_factory=lambda: [Item("a"), Item("b"), Item("c")])
    notes: dict = dataclasses.field(default_factory=lambda: {"old": 1})
    seen: set = dataclasses.field(default_factory=lambda: {1, 2})
    recent: collections.deque = dataclasses.field(default_factory=lambda: collections.deque([1, 2], maxlen=2))
    counts: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    customer: Customer = dataclasses.field(default_factory=Customer)


class Plain:
    def __init__(self):
        self.total = 0


def record(context, change):
    before = copy_data(context)
    change(context)
    return msgspec.json.decode(msgspec.json.encode(list_edits(before, copy_data(context))))


def apply(context, edits):
    for edit in edits:
        apply_edit(context, edit)
    return context


@pytest.mark.parametrize(
    "change",
    [
        lambda visit: visit.items.append(Item("d", Size.LARGE)),
        lambda visit: visit.items.pop(1),
        lambda visit: visit.items.reverse(),
        lambda visit: visit.items.clear(),
        lambda visit: setattr(visit.items[0], "name", "z"),
        lambda visit: setattr(visit, "items", [(1, 2), Customer(name="Bo")]),
        lambda visit: visit.notes.update({7: Decimal("1.50"), (1, 2): dt.date(2027, 1, 2), "raw": b"\xff"}),
        lambda visit: visit.notes.pop("old"),
        lambda visit: visit.seen.symmetric_difference_update({2, "x"}),
        lambda visit: visit.recent.append(3),
        lambda visit: visit.counts.update("aab"),
        lambda visit: visit.customer.items.append(Item("d")),
        lambda visit: setattr(visit.customer, "_visits", 2),
    ],
)
def test_changes_are_repeated_with_their_types(change):
    changed = Visit()
    edits = record(changed, change)
    assert apply(Visit(), edits) == changed != Visit()
    assert "hunter2" not in str(edits)


@pytest.mark.parametrize("make", [Plain, lambda: types.SimpleNamespace(total=0)])
def test_the_attributes_of_an_ordinary_context(make):
    assert apply(make(), record(make(), lambda context: setattr(context, "total", 3))).total == 3


def test_a_tuple_may_hold_changing_data():
    edits = record(([], "id"), lambda context: context[0].append((1, [2])))
    assert apply(([], "id"), edits) == ([(1, [2])], "id")


def test_a_dense_graph_is_copied():
    def make():
        nodes = [{"links": []} for _ in range(30)]
        for node in nodes:
            node["links"] += nodes
        return nodes

    assert apply(make(), record(make(), lambda nodes: nodes[0].update(seen=True)))[0]["seen"]


def test_a_lazy_object_is_not_loaded():
    class Lazy:
        __class__ = property(lambda _: 1 / 0)

    assert record({"user": Lazy()}, lambda context: None) == []


values = st.recursive(st.integers(0, 2), lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from("ab"), inner))


@given(st.lists(values, max_size=5), st.lists(values, max_size=5))
def test_any_list_becomes_any_other(before, after):
    fresh = msgspec.json.decode(msgspec.json.encode(before))
    assert apply(fresh, record(before, lambda items: items.__setitem__(slice(None), after))) == after


def test_other_objects_are_ignored():
    def change(context):
        context["lock"].acquire()
        context["plain"].total = 5
        context["locks"].pop()
        context["client"] = [threading.Lock()]
        context["self"] = context

    context = {"lock": threading.Lock(), "plain": Plain(), "locks": [threading.Lock()]}
    assert record(context, change) == []
    with httpx.Client() as client:
        assert record(client, lambda _: setattr(client, "follow_redirects", True)) == []


def test_a_context_that_already_has_the_item_does_not_get_it_twice():
    items = []
    assert apply(items, record(items, lambda _: items.append("tea"))) == ["tea"]


def test_a_library_class_needs_an_annotation():
    @dataclasses.dataclass
    class Settings:
        rules: list[pydantic.Strict]

    rule = pydantic.Strict()
    edits = record({"rules": []}, lambda context: context["rules"].append(rule))
    edits[0]["classes"] = ["pydantic.types:Strict"]
    with pytest.raises(NotCarried, match="Strict"):
        apply({"rules": []}, edits)
    assert apply(Settings([]), edits) == Settings([rule])
