"""Parses an untrusted pickle without importing or calling anything that it names."""

from __future__ import annotations

import io
import pickle
import pickletools
from typing import Any, ClassVar, Self  # A pickle holds arbitrary values.

_SET_STATE = "blixard.job.step_errors:_set_state"
_REFUSED_OPCODES = {"EXT1", "EXT2", "EXT4", "PUT", "LONG_BINPUT"}
"""The first three can bypass ``find_class``, and the others can allocate gigabytes. Step errors use none of them."""


class Call:
    """An object that the pickle would create. Each class or function that it names becomes a subclass."""

    name: ClassVar[str] = ""
    """The ``module:qualname`` of the class or function."""
    args: tuple[Any, ...]
    state: Any
    elements: list[Any]
    entries: list[tuple[Any, Any]]

    def __new__(cls, *args: Any, **_: Any) -> Self:
        call = super().__new__(cls)
        call.args = args
        call.state = None
        call.elements = []
        call.entries = []
        if cls.name == _SET_STATE and isinstance(args[0], Call):  # The pickle discards this call's result.
            args[0].state = args[1]
        return call

    def __call__(self, *args: Any) -> Call:
        """Record a call of this call's result, which is how a pickle calls a class method."""
        return Call(self, *args)

    def __setstate__(self, state: object) -> None:
        self.state = state

    def __setitem__(self, key: object, value: object) -> None:
        self.entries.append((key, value))

    def extend(self, elements: list[object]) -> None:
        self.elements.extend(elements)


class _Parser(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> type[Call]:
        return type("Named", (Call,), {"name": f"{module}:{name}"})

    def persistent_load(self, value: object) -> object:
        return value


def parse(data: bytes) -> list[Any]:
    """Return the values of consecutive pickles, with a ``Call`` for each object. Invalid data may raise anything."""
    stream = io.BytesIO(data)
    count = 0
    while stream.tell() < len(data):
        count += 1
        for opcode, _, _ in pickletools.genops(stream):
            if opcode.name in _REFUSED_OPCODES:
                raise pickle.UnpicklingError(f"the opcode {opcode.name} is not allowed")
    parser = _Parser(io.BytesIO(data))
    return [parser.load() for _ in range(count)]
