"""pydantic models as arguments and results with ``encoding="typed"``."""

import dataclasses
import datetime as dt
import json
import subprocess
import sys
import uuid
from decimal import Decimal
from typing import Any, Generic, TypeVar
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PrivateAttr,
    RootModel,
    SecretStr,
    field_serializer,
    field_validator,
)

from blixard.domain.values.annotations import AnnotationScope, get_converter
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.typed_values import ValueCodec
from blixard.domain.values.typed_values import write_inline as write

T = TypeVar("T")


class Item(BaseModel):
    price: Decimal
    note: str = ""


class Order(BaseModel):
    model_config = ConfigDict(strict=True, extra="allow")
    items: list[Item]
    day: dt.date = Field(alias="dueDay")
    tags: set[str] = set()
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    link: HttpUrl | None = Field(None, serialization_alias="href")


class Box(BaseModel, Generic[T]):
    content: T


class Other(BaseModel):
    price: Decimal


class Lossy(BaseModel):
    secret: SecretStr | None = None
    hidden: int = Field(0, exclude=True)
    anything: Any = None
    doubled: int = 0
    _private: int = PrivateAttr(0)

    @field_validator("doubled")
    @classmethod
    def double(cls, value):
        return value * 2


def with_private_value():
    model = Lossy()
    model._private = 1
    return model


ITEM = Item(price=Decimal("1.10"))
ORDER = Order(items=[ITEM], dueDay=dt.date(2024, 2, 29), tags=set("abcdefgh"), link="https://example.org", more=1)
Items = RootModel[list[Item]]


def converter(annotation):
    return get_converter(annotation, AnnotationScope({}))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Order, ORDER),
        (Lossy, Lossy()),
        (Items, Items([ITEM])),
        (RootModel[int], RootModel[int](3)),
        (Box[Item], Box[Item](content=ITEM)),
        (Item | Other | None, Other(price=2)),
        (dict[int, list[Item]], {1: [ITEM]}),
    ],
)
def test_a_model_arrives_as_itself(annotation, value):
    copy = converter(annotation).read(json.loads(json.dumps(write(converter(annotation), value))))
    assert (type(copy), copy) == (type(value), value)
    if isinstance(value, BaseModel):
        assert copy.model_dump(exclude_unset=True) == value.model_dump(exclude_unset=True)


def test_the_stored_format():
    assert write(converter(Item), Item(price=2, note="a")) == {"price": "2", "note": "a"}
    stored = {"$root": [{"price": "1.10", "note": ""}], "$unset": {"/0": ["note"]}}
    assert write(converter(Items), Items([ITEM])) == stored
    assert write(converter(Order), ORDER)["tags"] == list("abcdefgh")


def test_json_from_other_programs_is_validated():
    assert converter(Order).read_word('{"items": [], "dueDay": "2024-02-29"}').day == dt.date(2024, 2, 29)
    with pytest.raises(NotCarried, match="price"):
        converter(Item).read({"price": "much"})


@pytest.mark.parametrize(
    ("value", "lost"),
    [
        (Lossy(secret="password"), "secret"),
        (Lossy(hidden=1), "hidden"),
        (Lossy(anything=dt.date(2024, 2, 29)), "anything"),
        (Lossy(doubled=1), "doubled"),
        (with_private_value(), "private attributes"),
    ],
)
def test_a_model_that_json_would_change_is_refused(value, lost):
    with pytest.raises(NotCarried, match=f"JSON does not preserve Lossy: {lost}$"):
        write(converter(Lossy), value)


BERLIN = ZoneInfo("Europe/Berlin")
BEFORE_SUMMER = dt.datetime(2026, 3, 25, 9, tzinfo=BERLIN)
IN_TOKYO = dt.datetime(2026, 3, 26, 9, tzinfo=ZoneInfo("Asia/Tokyo"))


@dataclasses.dataclass(frozen=True)
class Slot:
    start: dt.datetime


class Booking(BaseModel):
    model_config = ConfigDict(frozen=True)
    start: dt.datetime
    note: str = ""


class UtcBooking(Booking):
    @field_serializer("start")
    def write_utc(self, start):
        return start.astimezone(dt.UTC)


def carry(model):
    codec = ValueCodec(lambda: converter(type(model)))
    return codec.read(codec.write(model))


@pytest.mark.parametrize(
    "model",
    [
        Booking(start=BEFORE_SUMMER),
        UtcBooking(start=BEFORE_SUMMER),
        Booking(start=dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)),
        Box[dt.time](content=dt.time(9, tzinfo=BERLIN)),
        Box[Slot](content=Slot(BEFORE_SUMMER)),
        Box[tuple[dt.datetime, Booking]](content=(IN_TOKYO, Booking(start=BEFORE_SUMMER))),
        Box[dict[dt.datetime, dt.datetime]](content={BEFORE_SUMMER: IN_TOKYO}),
        RootModel[list[dt.datetime]]([BEFORE_SUMMER, BEFORE_SUMMER.replace(tzinfo=None), IN_TOKYO] * 20),
    ],
    ids=lambda model: type(model).__name__,
)
def test_a_model_keeps_its_time_zones(model):
    copy = carry(model)
    assert (repr(copy), copy.model_fields_set) == (repr(model), model.model_fields_set)


def test_a_set_in_a_model_keeps_its_time_zones():
    moments = {moment + dt.timedelta(weeks=n) for moment in (BEFORE_SUMMER, IN_TOKYO) for n in range(10)}
    assert set(map(repr, carry(Box[set[dt.datetime]](content=moments)).content)) == set(map(repr, moments))


def test_time_zones_do_not_change_the_json_of_a_model():
    data = ValueCodec(lambda: converter(Booking)).write(Booking(start=BEFORE_SUMMER))
    assert json.loads(data) == {"start": "2026-03-25T09:00:00+01:00", "note": ""}


PROGRAM = """
import blixard, pydantic

app = blixard.App("shop", data_dir="data", encoding="typed")

class Item(pydantic.BaseModel):
    count: int
    note: str = ""

@app.job
def double(item: Item) -> Item:
    return Item(count=item.count * 2, note=",".join(item.model_fields_set))

if __name__ == "__main__":
    assert double.submit(Item(count=2)).result(timeout=60) == Item(count=4, note="count")
"""


def test_a_job_takes_and_returns_a_model(tmp_path):
    (tmp_path / "shop.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, timeout=100, check=True)
