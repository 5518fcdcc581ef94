"""A mixin that lets web framework handlers return Blixard's structs directly."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.clock import encode_datetime

if TYPE_CHECKING:
    from pydantic_core import CoreSchema


class JsonView:
    """Mixin for structs of the HTTP API. ``dict(obj)`` returns their JSON representation, which FastAPI uses."""

    __slots__ = ()

    def __iter__(self) -> Iterator[tuple[str, object]]:
        plain: dict[str, object] = msgspec.json.decode(msgspec.json.encode(self, enc_hook=encode_datetime))
        return iter(plain.items())

    @classmethod
    def __get_pydantic_core_schema__(cls, source: object, handler: object) -> CoreSchema:
        """Return a Pydantic schema, so that the type works in annotations such as FastAPI's ``-> JobDetail``."""
        del source, handler
        from pydantic_core import core_schema

        def read(value: object) -> object:
            return value if isinstance(value, cls) else msgspec.convert(value, cls)

        plain = core_schema.dict_schema()
        serializer = core_schema.plain_serializer_function_ser_schema(dict, return_schema=plain)
        return core_schema.no_info_plain_validator_function(
            read, json_schema_input_schema=plain, serialization=serializer
        )
