"""The base class of settings sections, whose typed fields are validated on creation and immutable afterwards.

Every command loads the settings first, so this module is kept as small as possible.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, ClassVar, Self, TypeVar, dataclass_transform

import msgspec

from blixard.config.value_types import ValueType

T = TypeVar("T")
Problem = tuple[tuple[str, ...], str]
"""The path of an invalid value, such as ``("server", "port")``, and the error message."""


class InvalidSettings(ValueError):
    """Raised for invalid settings. ``problems`` lists all of them."""

    def __init__(self, problems: list[Problem]) -> None:
        super().__init__("; ".join(f"{'.'.join(path)}: {text}" if path else text for path, text in problems))
        self.problems = problems

    def __reduce__(self) -> tuple[type[InvalidSettings], tuple[list[Problem]]]:
        return type(self), (self.problems,)  # supports pickling


class SectionField(msgspec.Struct, frozen=True):
    """A field of a section. For a nested section, ``kind`` is None and ``make`` is the section's class."""

    kind: ValueType[Any] | None
    make: Callable[[], Any]
    description: str = ""

    def read(self, value: object) -> Any:
        """Parse and validate a value. Raises ``ValueError``."""
        if self.kind is not None:
            return self.kind.parse(value)
        model = self.make
        assert isinstance(model, type)
        assert issubclass(model, Section)
        return value if isinstance(value, model) else model.model_validate(value)


# Returns Any so that it matches the field's annotation, like dataclasses.field.
def setting(
    kind: ValueType[T], *, default: T | None = None, default_factory: Callable[[], T] | None = None, description: str
) -> Any:
    """Declare a setting in a section."""

    def copy_default() -> object:
        return dict(default) if isinstance(default, dict) else default  # dict defaults are mutable

    return SectionField(kind, default_factory or copy_default, description)


def section(*, default_factory: type[Section]) -> Any:
    """Declare a nested section."""
    return SectionField(None, default_factory)


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(setting, section))
class Section:
    """Base class of ``Settings`` and its sections. The constructor raises ``InvalidSettings`` for invalid values."""

    fields: ClassVar[Mapping[str, SectionField]] = {}

    def __init_subclass__(cls) -> None:
        cls.fields = {name: value for name, value in vars(cls).items() if isinstance(value, SectionField)}

    def __init__(self, **values: object) -> None:
        self.__dict__["_explicit"] = frozenset(values)
        problems: list[Problem] = []
        for name, field in self.fields.items():
            try:
                self.__dict__[name] = field.read(values[name]) if name in values else field.make()
            except InvalidSettings as error:
                problems += [((name, *path), text) for path, text in error.problems]
            except ValueError as error:
                problems.append(((name,), str(error)))
        problems += [((name,), "there is no such setting") for name in values if name not in self.fields]
        if not problems and (conflict := self.find_conflict()):
            problems.append(((), conflict))
        if problems:
            raise InvalidSettings(problems)

    def is_explicit(self, name: str) -> bool:
        """Return whether a value was supplied for a field, even if it equals the default."""
        return name in self.__dict__["_explicit"]

    def mark_unset(self, minimums: Mapping[str, float]) -> Self:
        """Return a copy in which these fields do not count as explicit, and have only a minimum."""
        copy = self.model_copy()
        copy.__dict__.update(_explicit=self.__dict__["_explicit"].difference(minimums), _minimums=minimums)
        return copy

    def get_minimum(self, name: str) -> float:
        """Return the minimum of a field that is not explicit, or 0."""
        return float(self.__dict__.get("_minimums", {}).get(name, 0))

    def _get_values(self) -> dict[str, Any]:
        return {name: self.__dict__[name] for name in self.fields}

    def find_conflict(self) -> str:
        """Return an error message if individually valid values conflict, or else an empty string."""
        return ""

    @classmethod
    def model_validate(cls, values: object) -> Self:
        """Build an instance from a mapping, with nested mappings for sections. Raises ``InvalidSettings``."""
        if isinstance(values, cls):
            return values
        if not isinstance(values, Mapping):
            raise InvalidSettings([((), f"{values!r} is not a table of settings")])
        return cls(**values)

    def model_copy(self, *, update: Mapping[str, object] = MappingProxyType({})) -> Self:
        """Return a copy with some values replaced, without validating them."""
        copy = object.__new__(type(self))
        copy.__dict__.update(self.__dict__, **update, _explicit=self.__dict__["_explicit"].union(update))
        return copy

    def model_dump(self, *, exclude_none: bool = False) -> dict[str, Any]:
        """Return the values as a dict. With ``exclude_none``, ``model_validate`` accepts the result."""
        values = {k: v for k, v in self._get_values().items() if not (exclude_none and v is None)}
        return {k: v.model_dump(exclude_none=exclude_none) if isinstance(v, Section) else v for k, v in values.items()}

    def model_dump_json(self, *, exclude_none: bool = False) -> str:
        """Return the values as JSON for ``model_validate``."""
        return msgspec.json.encode(self.model_dump(exclude_none=exclude_none), enc_hook=str).decode()

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and other._get_values() == self._get_values()

    __hash__ = None  # type: ignore[assignment]  # some values are dicts

    def __setattr__(self, name: str, value: object) -> None:
        del value
        raise ValueError(f"settings are frozen: {name} cannot be changed")

    def __delattr__(self, name: str) -> None:
        raise ValueError(f"settings are frozen: {name} cannot be removed")

    def __repr__(self) -> str:
        shown = (
            f"{name}={value!r}"
            for name, value in self._get_values().items()
            if not getattr(self.fields[name].kind, "secret", False)
        )
        return f"{type(self).__name__}({', '.join(shown)})"
