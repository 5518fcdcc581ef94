"""Jobs with the default encoding that pass a value through each place that carries one."""

from __future__ import annotations

import collections
import dataclasses
import enum
from collections.abc import Iterator
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple

import attrs
import msgspec

import blixard

if TYPE_CHECKING:
    from fractions import Fraction

app = blixard.App("values")
calls: list[object] = []


class Plan(enum.Enum):
    FREE = "free"
    PRO = ("pro", 1)


class Size(enum.StrEnum):
    SMALL = "small"


class Point(NamedTuple):
    x: Any
    y: int = 0


@dataclasses.dataclass(frozen=True)
class Row:
    content: Any
    plan: Plan = Plan.FREE


@attrs.frozen
class Label:
    size: Size


class Event(msgspec.Struct, frozen=True, rename="camel", tag=True, omit_defaults=True):
    total_price: Decimal
    tries: int = 0


class Packed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    price: Decimal


Own = Row | Point | Label | Event | Packed | collections.Counter[str]
"""An annotation that names all classes. The value itself can have any shape."""


@app.job
def echo(value: Own) -> Own:
    return value


@app.job
def first(values: list[Own]) -> Own:
    return values[0]


@app.job
def each(value: Own) -> Iterator[Own]:
    yield value


@app.job
def through_step(value: Own) -> list[Own]:
    job = blixard.current_job()
    results = [job.step("plain", echo, value), job.step_options(returns=Own).step("declared", lambda: value)]
    job.sleep(1)
    return results


@app.job
def through_signal() -> Any:
    return blixard.current_job().wait_for("value")


@app.job
def through_child(value: Own) -> str:
    return blixard.current_job().submit(echo, value)


@app.job(workflow=True)
def through_workflow(value: Own, histories: int) -> Own:
    [value] = echo.map([echo.submit(value).result()])
    if histories > 1:
        blixard.current_job().continue_as_new(value, histories - 1)
    return value


@app.job(workflow=True)
def through_returned_handle(value: collections.defaultdict[str, Row]) -> blixard.JobHandle[Row]:
    return echo.submit(value["row"])


@app.job
def unannotated(value):
    return value


@app.job
def show(price: Decimal, rows: list[int] | None = None, ratio: Fraction | None = None) -> str:
    return repr((price, rows, ratio))


@app.job
def make_rows() -> list[Row]:
    return [Row(Decimal(1))]


@app.job
def count_plans(rows: list[dict]) -> list[str]:
    return [row["plan"] for row in rows]


@app.job
def make_unannotated_row():
    return Row(1)


def _charge():
    calls.append("charge")
    return Row(Decimal(5))


@app.job(retries=2)
def charge() -> Row:
    returns = Row if "declared" in calls else None
    return blixard.current_job().step_options(returns=returns).step("charge", _charge)


@app.job
def approve(is_declared: bool) -> str:
    return repr(blixard.current_job().wait_for("value", returns=Row if is_declared else None))


@app.job(encoding="json")
def converted(price: Decimal) -> Any:
    return [price, blixard.current_job().step("price", Decimal, "1"), Decimal(2)]


@dataclasses.dataclass
class Grown:
    size: int

    def __post_init__(self) -> None:
        self.size += 1


@app.job
def grown(value: Grown) -> Grown:
    return value


@app.job
def look_up(prices: dict[str, int], order_id: str) -> int | None:
    return prices.get(str(order_id))


@app.job
def join(names: list[str]) -> str:
    return ",".join(map(str, names))


@app.job
def make_text() -> str:
    calls.append("text")
    return Decimal(7)


@app.job(retries=2)
def step_to_text() -> str:
    returns = str if "declared" in calls else None
    return blixard.current_job().step_options(returns=returns).step("text", make_text)
