"""The classes that an annotation names. A value may contain their instances at any depth."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping

from blixard.domain.values.container_converters import (
    CollectionConverter,
    DictConverter,
    RecordConverter,
    TupleConverter,
    TypedDictConverter,
)
from blixard.domain.values.converters import Converter, EnumConverter, NotCarried, PlainConverter, UnionConverter
from blixard.domain.values.pydantic_models import ModelConverter

ObjectConverter = RecordConverter | ModelConverter
ClassConverter = ObjectConverter | EnumConverter | DictConverter


class ClassNotAnnotated(NotCarried):
    """A value has a class that its annotation does not name."""

    def __init__(self, name: str, annotation: Converter) -> None:
        hint = f"add {name} to the annotation, or choose encoding='json' to get plain JSON"
        reason = f"which the annotation {annotation.name} does not name"
        if isinstance(annotation, PlainConverter) and annotation.reason and not annotation.parts:
            reason, hint = annotation.reason, annotation.hint or hint
        super().__init__(f"the value is of type {name}, {reason}", hint)
        self.name = name


@functools.lru_cache(maxsize=1024)
def find_classes(annotation: Converter) -> Mapping[str, ClassConverter]:
    """Return the converter of each class, by qualified name. Classes that share a name are left out."""
    found: dict[str, ClassConverter] = {}
    ambiguous, seen, pending = set(), {annotation}, [annotation]
    while pending:
        converter = pending.pop()
        if isinstance(converter, ClassConverter) and not _is_plain_dictionary(converter):
            name = converter.cls.__qualname__
            if found.setdefault(name, converter).cls is not converter.cls:
                ambiguous.add(name)
        parts = [part for part in _list_parts(converter) if part not in seen]
        seen.update(parts)
        pending += parts
    return {name: converter for name, converter in found.items() if name not in ambiguous}


def _is_plain_dictionary(converter: ClassConverter) -> bool:
    return converter.cls is dict or isinstance(converter, TypedDictConverter)


def _list_parts(converter: Converter) -> Iterable[Converter]:
    match converter:
        case CollectionConverter():
            return [converter.item]
        case TupleConverter():
            return converter.items
        case DictConverter():
            return [converter.key, converter.value]
        case RecordConverter():
            return [field.converter for field in converter.fields]
        case UnionConverter():
            return converter.members
        case PlainConverter():
            return converter.parts
    return []
