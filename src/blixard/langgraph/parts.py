"""Serializes a graph's values as shared parts, so that a message is stored once however many checkpoints hold it."""

from __future__ import annotations

import hashlib
from typing import Any, NamedTuple  # A graph's state may hold any value.

import msgspec
from langchain_core.messages import BaseMessage
from langgraph.types import Send

from blixard.langgraph.values import decode, encode

Part = list[Any]
"""A kind, followed by a value's form or by the ids of other parts. Its id is a digest of that."""
_CONTAINERS = (list, dict, BaseMessage, Send)
_REFERENCE = "blixard part"


class Reference(NamedTuple):
    """Stands for a stored value that is not loaded yet."""

    id: str


class Parts:
    """The parts that a run has stored. It is also the serializer of a checkpointer that keeps only references."""

    def __init__(self) -> None:
        self.stored: dict[str, Part] = {}

    def split(self, value: Any, new: dict[str, Part]) -> str:
        """Return the id of a value, and add the parts that are not stored yet to ``new``."""
        if type(value) is list and any(isinstance(item, (str, *_CONTAINERS)) for item in value):
            # A list is its last item and the list before it, so appending adds one link.
            link = ""
            for item in value:
                link = self._add(["append", link, self.split(item, new)], new)
            return link
        if type(value) is dict and _is_record(value):
            return self._add(["dict", self.split(list(value), new), self.split(list(value.values()), new)], new)
        if type(value) is Send and value.timeout is None:
            return self._add(["send", value.node, self.split(value.arg, new)], new)
        return self._add(["value", encode(value)], new)

    def _add(self, part: Part, new: dict[str, Part]) -> str:
        part_id = hashlib.sha256(msgspec.json.encode(part)).hexdigest()[:24]
        if part_id not in self.stored:
            new[part_id] = part
        return part_id

    def load(self, part_id: str) -> Any:
        kind, *content = self.stored[part_id]
        if kind == "value":
            return decode(*content)
        first, second = content
        if kind == "dict":
            return dict(zip(self.load(first), self.load(second), strict=True))
        if kind == "send":
            return Send(first, self.load(second))
        items = []
        while part_id:
            _, part_id, item = self.stored[part_id]
            items.append(self.load(item))
        return items[::-1]

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        return (
            (_REFERENCE, obj.id.encode()) if isinstance(obj, Reference) else ("form", msgspec.json.encode(encode(obj)))
        )

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        return self.load(data[1].decode()) if data[0] == _REFERENCE else decode(msgspec.json.decode(data[1]))


def _is_record(value: dict[object, object]) -> bool:
    return any(isinstance(item, _CONTAINERS) for item in value.values()) and all(type(key) is str for key in value)
