"""Rules for the values that Python programs pass as options, whichever option it is."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from numbers import Integral
from types import UnionType
from typing import TypeAlias, TypeVar
from uuid import UUID

import msgspec

from blixard.domain.rules.limits import MAX_OPTION_BITS, MAX_OPTION_DEPTH, MAX_OPTION_VALUES
from blixard.errors import InvalidRequest, LimitExceeded

S = TypeVar("S", bound=msgspec.Struct)
Key: TypeAlias = str | int | UUID
"""The key of a sequence, unique job, limit, fair share, worker affinity, signal or child. It is stored as a string."""


def parse_key(field: str, key: object) -> str:
    """Return a key as a string, so that 7 and "7" are the same key. Raises ``InvalidRequest`` for other types."""
    if isinstance(key, str):
        return str.__str__(key)  # The encoders refuse subclasses, such as that of NumPy.
    if isinstance(key, Integral) and not isinstance(key, bool):
        check_option_values({field: int(key)})
        return str(int(key))
    if isinstance(key, UUID):
        return str(key)
    raise InvalidRequest(
        f"{field}: a key must be a string, an integer or a UUID, got {type(key).__name__}", field=field
    )


def parse_optional_key(field: str, key: object) -> str | None:
    return None if key is None else parse_key(field, key)


def check_option_values(options: Mapping[str, object]) -> None:
    """Raise ``LimitExceeded`` for a value that is too deep or too large for any option.

    What passes can be copied, converted to a float and quoted in an error, so the options' own checks need not care.
    """
    for field, option in options.items():
        level, count = [option], 0
        for _ in range(MAX_OPTION_DEPTH + 1):
            below: list[object] = []
            for value in level:
                if isinstance(value, int) and value.bit_length() > MAX_OPTION_BITS:
                    raise _limit_error(field, f"an integer of more than {MAX_OPTION_BITS} bits (MAX_OPTION_BITS)")
                for part in _list_parts(value):
                    count += 1
                    if count > MAX_OPTION_VALUES:
                        raise _limit_error(field, f"more than {MAX_OPTION_VALUES} values (MAX_OPTION_VALUES)")
                    below.append(part)
            if not (level := below):
                break
        else:
            raise _limit_error(field, f"more than {MAX_OPTION_DEPTH} levels of nesting (MAX_OPTION_DEPTH)")


def check_option_type(field: str, value: object, kind: type | UnionType, expected: str) -> None:
    """Raise ``InvalidRequest`` unless the value is a ``kind`` within the limits. ``expected`` describes that type."""
    check_option_values({field: value})
    if not isinstance(value, kind):
        raise InvalidRequest(f"{field} must be {expected}, got {type(value).__name__}", field=field)


def check_field_types(field: str, value: S) -> S:
    """Return the struct, or raise ``InvalidRequest`` if a field has a wrong type, which its constructor accepts."""
    try:
        msgspec.convert(msgspec.structs.asdict(value), type(value))
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"{field}: {str(error).replace('`$.', '`')}", field=field) from None
    return value


def _list_parts(value: object) -> Collection[object]:
    if isinstance(value, list | tuple | set | frozenset | range):
        return value
    if isinstance(value, dict):
        return value.items()
    return msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else ()


def _limit_error(field: str, excess: str) -> LimitExceeded:
    return LimitExceeded(f"{field} has {excess}", field=field)
