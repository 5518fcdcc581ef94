"""The value type of ``server.declared_tokens``."""

from __future__ import annotations

import json
from typing import Literal

import msgspec

from blixard.config.value_types import MAX_ENTRIES, PathType, ValueType


class DeclaredToken(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    role: Literal["viewer", "editor", "admin", "owner", "worker"]
    file: str
    namespace: str = "default"


class DeclaredTokens(ValueType[tuple[DeclaredToken, ...]], frozen=True):
    """A TOML array of tables, or a JSON array in an environment variable."""

    def parse(self, value: object) -> tuple[DeclaredToken, ...]:
        try:
            items = msgspec.json.decode(value.strip() or "[]") if isinstance(value, str) else value
            tokens = msgspec.convert(items, tuple[DeclaredToken, ...])
        except msgspec.DecodeError as error:
            example = '[{"name": "ci", "role": "editor", "file": "/run/secrets/ci"}]'
            raise ValueError(f"{error}; expected a list such as {example}") from None
        if len(tokens) > MAX_ENTRIES or len({(each.namespace, each.name) for each in tokens}) != len(tokens):
            raise ValueError(f"contains a duplicate name or more than {MAX_ENTRIES} entries")
        path = PathType(optional=False)
        return tuple(msgspec.structs.replace(each, file=str(path.parse(each.file))) for each in tokens)

    def show(self, value: tuple[DeclaredToken, ...]) -> str:
        tables = (
            ", ".join(f"{key} = {json.dumps(text, ensure_ascii=False)}" for key, text in fields.items())
            for fields in map(msgspec.structs.asdict, value)
        )
        return "[" + ", ".join(f"{{ {table} }}" for table in tables) + "]"

    def describe(self) -> str:
        return "list of tables"
