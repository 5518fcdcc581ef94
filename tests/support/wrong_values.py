"""Values of the wrong type, depth and size, and every place in a message that can take one."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from typing import Any, TypeVar

import msgspec
import pytest
from msgspec import inspect

from tests.seeds import seeded

T = TypeVar("T")
Place = tuple[inspect.Field | inspect.Type, ...]
"""The fields and containers that lead to a value."""
TRIES_ALL = bool(os.environ.get("BLIXARD_TEST_ALL_VALUES"))
"""Whether to try every value in every place, which takes minutes."""
LONG = 100_000
MAX_REFUSAL = 5_000
"""Characters of an error with its hint. It is far below ``LONG``, so no refusal can repeat a long value."""

JSON_VALUES = {
    "null": "null",
    "true": "true",
    "zero": "0",
    "negative": "-1",
    "beyond 53 bits": str(2**62),
    "beyond 63 bits": str(2**63),
    "beyond floats": "9" * 400,
    "too many digits": "9" * 5_000,
    "fraction": "0.5",
    "large float": "1e308",
    "small float": "-1e308",
    "empty text": '""',
    "null character": r'"a\u0000b"',
    "surrogate": r'"\ud800"',
    "long text": f'"{"x" * LONG}"',
    "long number as text": f'"{"9" * LONG}"',
    "many lines": '"' + r"x\n" * LONG + '"',
    "first day": '"0001-01-01T00:00:00+14:00"',
    "last day": '"9999-12-31T23:59:59-14:00"',
    "empty list": "[]",
    "long list": "[" + '"x",' * 30_000 + '"x"]',
    "nested list": "[" * 950 + "]" * 950,
    "deep list": "[" * 5_000 + "]" * 5_000,
    "deeper than the stack": "[" * LONG + "]" * LONG,
    "empty object": "{}",
    "long field": f'{{"{"x" * LONG}": "x"}}',
    "many fields": "{" + ",".join(f'"x{number}":"x"' for number in range(30_000)) + "}",
    "deep object": '{"x":' * 5_000 + "1" + "}" * 5_000,
}


TEXT_VALUES = {
    name: text.strip('"').replace(r"\n", "\n").replace(r"\u0000", "\0") for name, text in JSON_VALUES.items()
}
"""The same values for URLs, forms and command lines."""


@pytest.fixture
def no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a value that looks like a host's name from being looked up or contacted."""

    def refuse(*_arguments: object, **_options: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "this test has no network")

    def connect_locally(client: socket.socket, address: str) -> None:
        return connect(client, address) if client.family == socket.AF_UNIX else refuse()

    connect = socket.socket.connect
    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    monkeypatch.setattr(socket.socket, "connect", connect_locally)


def choose_cases(cases: Sequence[T], count: int) -> Sequence[T]:
    """Return a seeded sample of the cases, or all of them with ``TRIES_ALL``."""
    return cases if TRIES_ALL or len(cases) <= count else seeded().sample(cases, count)


def list_places(info: inspect.Type, above: Place = ()) -> Iterator[Place]:
    """Yield the place of a value of this type, and of every value inside it."""
    yield above
    for member in _list_members(info):
        if isinstance(member, inspect.StructType):
            for field in member.fields:
                yield from list_places(field.type, (*above, member, field))
        elif isinstance(member, inspect.CollectionType):
            yield from list_places(member.item_type, (*above, member))
        elif isinstance(member, inspect.DictType):
            yield from list_places(member.value_type, (*above, member))


def describe_place(place: Place) -> str:
    return ".".join(step.encode_name for step in place if isinstance(step, inspect.Field))


def put_value(example: Any, place: Place, text: str) -> Any:
    """Return a copy of a message with this JSON in one place. Objects that are missing on the way are made up."""
    if not place:
        return msgspec.Raw(text)
    info, *rest = place
    if isinstance(info, inspect.CollectionType):
        return [put_value(example[0] if example else None, tuple(rest), text)]
    if isinstance(info, inspect.DictType):
        return {"x": put_value(None, tuple(rest), text)}
    field, *rest = rest
    if info.array_like:
        example = example or make_value(info)
        index = info.fields.index(field)
        filled = [*example, *(make_value(each.type) for each in info.fields[len(example) : index + 1])]
        return [*filled[:index], put_value(filled[index], tuple(rest), text), *filled[index + 1 :]]
    if not isinstance(example, dict) or (info.tag_field and example.get(info.tag_field) != info.tag):
        example = make_value(info)
    return {**example, field.encode_name: put_value(example.get(field.encode_name), tuple(rest), text)}


def make_value(info: inspect.Type) -> Any:
    """Return a small value of this type, as JSON has it."""
    match info := _list_members(info)[0]:
        case inspect.StructType():
            fields = {field.encode_name: make_value(field.type) for field in info.fields if field.required}
            tag = {info.tag_field: info.tag} if info.tag_field else {}
            return [*tag.values(), *fields.values()] if info.array_like else tag | fields
        case inspect.CollectionType():
            return [make_value(info.item_type)]
        case inspect.DictType():
            return {}
        case inspect.EnumType():
            return next(iter(info.cls)).value
        case inspect.LiteralType():
            return info.values[0]
        case _:
            return {inspect.StrType: "x", inspect.BytesType: "", inspect.BoolType: False}.get(type(info), 1)


def _list_members(info: inspect.Type) -> list[inspect.Type]:
    if isinstance(info, inspect.Metadata):
        return _list_members(info.type)
    if isinstance(info, inspect.UnionType):
        return [member for each in info.types for member in _list_members(each)]
    return [info]
