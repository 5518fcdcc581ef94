"""The converters for collections, dictionaries and records. See ``converters``."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any  # jobs pass arbitrary values

import msgspec

from blixard.domain.values.converters import (
    Converter,
    NotCarried,
    PlainConverter,
    all_json_scalars,
    convert_item,
    convert_items,
    convert_key,
    convert_values,
    encode_plain,
)

_TEXT = frozenset((str,))
_MISSING = object()
_decode = msgspec.json.Decoder().decode


class CollectionConverter(Converter):
    """Converter for lists and other homogeneous collections."""

    def __init__(self, cls: type, item: Converter) -> None:
        super().__init__(
            f"{cls.__qualname__}[{item.name}{', ...' if cls is tuple else ''}]", (list,), is_exact=item.is_exact
        )
        self.cls = cls
        self.item = item

    def takes(self, value: Any) -> bool:
        return type(value) is self.cls

    def to_form(self, value: Any) -> Any:
        is_simple = isinstance(self.item, PlainConverter) and all_json_scalars(value)
        forms = list(value) if is_simple else convert_items(value, self.item.write)
        # Equal sets must serialize identically in every process, because the JSON determines a map's identity.
        return sorted(forms, key=encode_plain) if issubclass(self.cls, set | frozenset) else forms

    def from_form(self, form: Any) -> Any:
        if type(form) is not list:
            raise self._invalid_value_error(form)
        is_simple = isinstance(self.item, PlainConverter) and all_json_scalars(form)
        return self.cls(form if is_simple else convert_items(form, self.item.read))

    def reads(self, other: Converter) -> bool:
        return isinstance(other, CollectionConverter) and other.cls is self.cls and self.item.reads(other.item)

    def converter_in(self, value: Any, step: str | int) -> Converter | None:
        del step
        return self.item if self.takes(value) and not issubclass(self.cls, set | frozenset) else None

    def changed_by_json(self) -> str | None:
        return self.item.changed_by_json() if self.cls in {list, tuple} else self.name


class TupleConverter(Converter):
    """Converter for a fixed-length tuple with one type per position."""

    def __init__(self, items: Sequence[Converter]) -> None:
        name = f"tuple[{', '.join(item.name for item in items) or '()'}]"
        super().__init__(name, (list,), is_exact=all(item.is_exact for item in items))
        self.items = items

    def takes(self, value: Any) -> bool:
        return type(value) is tuple and len(value) == len(self.items)

    def to_form(self, value: Any) -> Any:
        return [convert_item(f"[{index}]", item.write, value[index]) for index, item in enumerate(self.items)]

    def from_form(self, form: Any) -> Any:
        if type(form) is not list or len(form) != len(self.items):
            raise self._invalid_value_error(form)
        return tuple(convert_item(f"[{index}]", item.read, form[index]) for index, item in enumerate(self.items))

    def converter_in(self, value: Any, step: str | int) -> Converter | None:
        return self.items[int(step)] if self.takes(value) else None

    def changed_by_json(self) -> str | None:
        return next(filter(None, (item.changed_by_json() for item in self.items)), None)


class DictConverter(Converter):
    """Converter for dictionaries.

    Non-string keys are JSON-encoded. If string and non-string keys are mixed, the form is a list of pairs.
    """

    def __init__(self, cls: type, key: Converter, value: Converter) -> None:
        super().__init__(
            f"{cls.__qualname__}[{key.name}, {value.name}]", (dict,), is_exact=key.is_exact and value.is_exact
        )
        self.cls = cls
        self.key = key
        self.value = value
        self._has_text = str in key.forms or not key.forms
        self._keeps_text = self._has_text and isinstance(key, PlainConverter)

    def takes(self, value: Any) -> bool:
        return type(value) is self.cls

    def to_form(self, value: Any) -> Any:
        converted = convert_values(value, self.value.write, self.value.kept_by_write)
        if self._keeps_text and _TEXT.issuperset(map(type, value)):
            return converted
        keys, values = [convert_key(self.key.write, key) for key in value], converted.values()
        if not self._has_text:
            return dict(zip([encode_plain(key).decode() for key in keys], values, strict=True))
        if set(map(type, keys)) <= _TEXT:
            return dict(zip(keys, values, strict=True))
        return [list(pair) for pair in zip(keys, values, strict=True)]

    def from_form(self, form: Any) -> Any:
        if type(form) is dict and not self._keeps_text:
            form = [(key if self._has_text else _decode(key), item) for key, item in form.items()]
        if type(form) is list:
            form = {convert_key(self.key.read, key): item for key, item in form}
        elif type(form) is not dict:
            raise self._invalid_value_error(form)
        return self.cls(convert_values(form, self.value.read, self.value.kept_by_read))

    def reads(self, other: Converter) -> bool:
        if not isinstance(other, DictConverter):
            return False
        return other.cls is self.cls and other.key.name == self.key.name and self.value.reads(other.value)

    def converter_in(self, value: Any, step: str | int) -> Converter | None:
        del step
        has_text = self._keeps_text and set(map(type, value)) <= _TEXT
        return self.value if self.takes(value) and has_text else None

    def changed_by_json(self) -> str | None:
        has_text = isinstance(self.key, PlainConverter) and self.key.forms <= _TEXT
        return self.value.changed_by_json() if has_text else self.name


class RecordField(msgspec.Struct, frozen=True):
    """A field of a record. ``argument`` is its constructor parameter, or None if the constructor has none for it."""

    name: str
    key: str
    argument: str | None
    converter: Converter


class RecordConverter(Converter):
    """Converter for objects with typed fields."""

    def __init__(self, cls: type, name: str, find_fields: Callable[[], Sequence[RecordField]]) -> None:
        super().__init__(name, (dict,))
        self.cls = cls
        self._find_fields = find_fields

    @functools.cached_property
    def fields(self) -> Sequence[RecordField]:
        """The fields, resolved lazily because the class may be recursive."""
        return self._find_fields()

    @functools.cached_property
    def _by_key(self) -> dict[str, RecordField]:
        return {field.key: field for field in self.fields}

    def takes(self, value: Any) -> bool:
        return type(value) is self.cls

    def to_form(self, value: Any) -> Any:
        form = {}
        for field in self.fields:
            if (item := getattr(value, field.name, _MISSING)) is not _MISSING:
                try:
                    form[field.key] = (
                        item if type(item) in field.converter.kept_by_write else field.converter.write(item)
                    )
                except NotCarried as error:
                    raise error.within(f".{field.name}") from None
        return form

    def from_form(self, form: Any) -> Any:
        arguments, attributes = self._read_fields(form)
        instance = self.construct(arguments)
        for name, value in attributes:
            object.__setattr__(instance, name, value)
        return instance

    def construct(self, arguments: dict[str, Any]) -> Any:
        try:
            return self.cls(**arguments)
        except Exception as error:  # user-defined constructors can raise anything
            raise NotCarried(f"{self.name} cannot be constructed from its fields: {error}") from error

    def check_keys(self, form: Any) -> None:
        """Raise ``NotCarried`` unless the form is a dictionary of known fields."""
        if type(form) is not dict:
            raise self._invalid_value_error(form)
        if not form.keys() <= self._by_key.keys():
            raise NotCarried(f"{self.name} has no field {min(form.keys() - self._by_key.keys())!r}")

    def _read_fields(self, form: Any) -> tuple[dict[str, Any], list[tuple[str, Any]]]:
        """Return the constructor's arguments, and the names and values of the other fields."""
        self.check_keys(form)
        arguments, attributes = {}, []
        for field in self.fields:
            if (item := form.get(field.key, _MISSING)) is _MISSING:
                continue
            try:
                value = item if type(item) in field.converter.kept_by_read else field.converter.read(item)
            except NotCarried as error:
                raise error.within(f".{field.name}") from None
            if field.argument is None:
                attributes.append((field.name, value))
            else:
                arguments[field.argument] = value
        return arguments, attributes


class TypedDictConverter(RecordConverter):
    """Converter for a ``TypedDict``."""

    def takes(self, value: Any) -> bool:
        return type(value) is dict and self._required <= value.keys() <= self._by_key.keys()

    def changed_by_json(self) -> str | None:
        return None  # already a plain dictionary

    @property
    def _required(self) -> frozenset[str]:
        return self.cls.__required_keys__  # type: ignore[attr-defined, no-any-return]  # every TypedDict has it

    def to_form(self, value: Any) -> Any:
        return {key: convert_item(f"[{key!r}]", self._by_key[key].converter.write, item) for key, item in value.items()}

    def from_form(self, form: Any) -> Any:
        read, _ = self._read_fields(form)
        if missing := self._required - read.keys():
            raise NotCarried(f"{self.name} requires the field {min(missing)!r}")
        return {key: read[key] for key in form}
