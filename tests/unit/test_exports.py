"""What a program must import to call the documented classes stands in ``blixard`` itself."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import sys
import typing
from collections.abc import Callable, Iterator
from enum import Enum

import msgspec
import pytest

import blixard.client
import blixard.job.step_options
import blixard.protocol
import blixard.sdk

CONSTRUCTED = {"App", "Executor"}
"""Public classes that programs make themselves; all others they are given."""
NOT_FOR_PROGRAMS = {"JobFuture.end", "JobHandle.note_end", "JobTemplate.submit_call"}


def find_needed() -> dict[str, str]:
    """Return every class that is needed for a call, with the first parameter or field that takes it."""
    for package in (blixard.client, blixard.protocol, blixard.sdk):  # what annotations name without importing it
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    known = {name: value for module in _our_modules() for name, value in vars(module).items() if name[0] != "_"}
    needed: dict[str, str] = {}
    seen: set[type] = set()
    waiting = [(getattr(blixard, name), name) for name in blixard.__all__]
    while waiting:
        found, place = waiting.pop()
        if inspect.isfunction(found):
            waiting += _types_in(_hints(found, known, "return"), place, needed)
        elif inspect.isclass(found) and found not in seen and not issubclass(found, Exception):
            seen.add(found)
            if issubclass(found, msgspec.Struct) or typing.is_typeddict(found):
                waiting += _types_in(_hints(found, known), found.__name__, needed)
            elif not issubclass(found, Enum):
                waiting += _calls_of(found, known)
    return needed


def _our_modules() -> Iterator[object]:
    return (module for name, module in list(sys.modules.items()) if name.startswith("blixard."))


def _hints(found: Callable[..., object], known: dict[str, object], *left_out: str) -> dict[str, object]:
    spaces = vars(sys.modules[found.__module__])
    hints = typing.get_type_hints(found, {**known, **vars(typing), **spaces}, {})
    return {name: hint for name, hint in hints.items() if name not in left_out and not name.startswith("_")}


def _types_in(hints: dict[str, object], place: str, needed: dict[str, str]) -> Iterator[tuple[type, str]]:
    for name, hint in hints.items():
        for found in _classes_in(hint):
            if not (typing.is_typeddict(found) or inspect.isabstract(found)):
                needed.setdefault(found.__name__, f"{place}({name}), {found.__module__}")
            yield found, found.__name__


def _classes_in(hint: object) -> Iterator[type]:
    if inspect.isclass(hint) and typing.get_origin(hint) is None:
        if hint.__module__.startswith("blixard."):
            yield hint
        return
    for part in typing.get_args(hint):
        yield from _classes_in(part)


def _calls_of(found: type, known: dict[str, object]) -> Iterator[tuple[object, str]]:
    """Yield the public methods of a class, and what its attributes offer, such as ``client.schedules``."""
    for name, member in inspect.getmembers(found):
        place = f"{found.__name__}.{name}"
        if name.startswith("_") and not (name == "__init__" and found.__name__ in CONSTRUCTED):
            continue
        if inspect.isfunction(member) and place not in NOT_FOR_PROGRAMS:
            yield member, place
        elif isinstance(member, property) and member.fget is not None:
            hint = _hints(member.fget, known).get("return")
            yield from ((each, each.__name__) for each in _classes_in(hint))


def test_whatever_a_call_needs_is_exported() -> None:
    needed = find_needed()

    assert {"EventFilter", "EventType", "BulkRequest", "JobSpec", "Schedule", "BackfillRequest"} <= set(needed)
    assert {name: place for name, place in needed.items() if name not in blixard.__all__} == {}


@pytest.mark.parametrize("name", blixard.__all__)
def test_every_name_leads_to_the_thing_itself(name: str) -> None:
    found = getattr(blixard, name)

    assert getattr(sys.modules[found.__module__], name) is found
