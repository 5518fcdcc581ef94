"""Encodes a result, yielded value, step result or signal, so that it arrives equal or is refused.

A value has one of two layouts. By default, it is plain JSON with its types beside it. The *inline* layout of
``converters`` has no stored types, and is converted by the reader's annotation. It applies where the user has asked for
that with ``encoding="typed"`` or ``returns=``, because it also converts the JSON of other clients.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any  # Jobs pass arbitrary values.

import msgspec

from blixard.domain.values.annotated_classes import ClassNotAnnotated, ObjectConverter, find_classes
from blixard.domain.values.converters import ANYTHING, Converter, NotCarried, encode_plain
from blixard.domain.values.json_text import encode_if_plain, encode_json
from blixard.domain.values.stored_types import ANNOTATED, AS_IS, Node, decode_types, encode_types
from blixard.domain.values.text_annotations import NotText, check_text
from blixard.domain.values.type_reader import TypeReader
from blixard.domain.values.type_writer import TypeWriter, Written
from blixard.domain.values.typed_json import attach_types, find_types

_decode = msgspec.json.Decoder().decode
_TOO_DEEP = "the value contains a circular reference or is nested too deeply"


class ValueCodec(msgspec.Struct, frozen=True):
    """Writes and reads the values of one annotation. Its methods raise ``NotCarried``."""

    get_annotation: Callable[[], Converter] = lambda: ANYTHING
    """It is called only when needed, because evaluating an annotation takes longer than a small call."""
    is_inline: bool = False
    keeps_types: bool = True
    """False for ``encoding="json"`` and for jobs from before 0.10, which neither store nor apply types."""
    is_decorated: bool = False
    """Whether the annotation is that of a wrapped function. Its decorator may add arguments, or convert values."""

    def write(self, value: Any, *, is_output: bool = False) -> bytes:
        """Return the value's JSON with its types. A job's output serves readers with any annotation and layout."""
        form, node = self.write_form(value, is_checked=False, records_all=is_output)
        if is_output and self.is_inline and self.keeps_types and node is None:
            node = ANNOTATED if self.get_annotation().changed_by_json() else None
        return attach_types(encode_form(form), None if node is None else encode_types(node))

    def write_form(self, value: Any, *, is_checked: bool, records_all: bool = False) -> Written:
        """Return the value in JSON's types, and its node. The options are those of ``TypeWriter``."""
        try:
            return self._write_form(value, is_checked=is_checked, records_all=records_all)
        except RecursionError:
            raise NotCarried(_TOO_DEEP) from None

    def _write_form(self, value: Any, *, is_checked: bool, records_all: bool) -> Written:
        if not self.keeps_types:
            return write_inline(self.get_annotation(), value) if self.is_inline else _convert_to_json(value), None
        if self.is_inline:
            with contextlib.suppress(NotCarried):
                return write_inline(self.get_annotation(), value), None
        elif (plain := encode_if_plain(value)) is not None:
            return msgspec.Raw(plain), None
        form, node = TypeWriter(self.get_annotation, is_checked=is_checked, records_all=records_all).write(value)
        if is_checked:
            self.check_text(form, node)
        return form, (AS_IS, node) if self.is_inline else node

    def read(self, data: bytes) -> Any:
        return self.read_form(_decode(data), decode_types(find_types(data)))

    def read_form(self, form: Any, node: Node) -> Any:
        if node is None or not self.keeps_types:
            return self.get_annotation().read(form) if self.is_inline else form
        if node == ANNOTATED:
            return self.get_annotation().read(form)
        if self.is_inline and not is_as_is(node):
            return self._read_foreign(form, node)
        value = self.read_exactly(form, node)
        self.check_text(form, node)
        return value

    def check_text(self, form: Any, node: Node) -> None:
        """Raise ``NotText`` if the annotation expects JSON's string for a part that keeps its type."""
        if node is None or self.is_decorated:
            return
        try:
            annotation = self.get_annotation()
        except Exception:  # noqa: BLE001 -- an annotation is arbitrary code, and standard values do not need one
            return
        check_text(annotation, form, node)

    def read_exactly(self, form: Any, node: Node, *, flattens: bool = False) -> Any:
        """Return the value that was written. ``flattens`` is as in ``TypeReader``."""
        return TypeReader(self.get_annotation, flattens=flattens).read(form, node[-1] if is_as_is(node) else node)

    def _read_foreign(self, form: Any, node: Node) -> Any:
        """Read a value whose sender did not know the annotation, and may have sent a dictionary for a class."""
        annotation = self.get_annotation()
        reader = TypeReader(self.get_annotation, flattens=asks_for_plain(annotation, form))
        try:
            value = reader.read(form, node)
            self.check_text(form, node)
        except NotText:
            return annotation.read(form)
        except ClassNotAnnotated:
            if not find_classes(annotation):
                raise
            return annotation.read(form)
        wants_object = any(isinstance(each, ObjectConverter) for each in find_classes(annotation).values())
        if wants_object and not reader.has_built_object:
            with contextlib.suppress(NotCarried):
                return annotation.read(form)
        return value


def is_as_is(node: Node) -> bool:
    return type(node) is list and node[:1] == [AS_IS]


def asks_for_plain(annotation: Converter, form: Any) -> bool:
    """Return whether an annotation, such as ``list[dict]``, wants the plain form of other classes."""
    return type(form) in annotation.forms and not find_classes(annotation)


def encode_form(form: Any) -> bytes:
    try:
        return encode_plain(form)
    except UnicodeEncodeError as error:
        raise NotCarried(f"the value cannot be encoded as UTF-8: {error}") from None
    except ValueError as error:  # an integer with more digits than Python converts
        raise NotCarried(f"the value cannot be encoded: {error}") from None


def write_inline(converter: Converter, value: Any) -> Any:
    """Convert the value to JSON types and verify that it round-trips, or raise ``NotCarried``."""
    try:
        form = converter.write(value)
        if converter.is_exact:
            return form
        text = encode_form(form)
        again = encode_plain(converter.write(converter.read(_decode(text))))
    except RecursionError:
        raise NotCarried(_TOO_DEEP) from None
    if again != text:  # a constructor may alter its arguments
        raise NotCarried(
            f"the value does not survive a round trip through {converter.name}", "choose encoding='pickle'"
        )
    return form


def _convert_to_json(value: Any) -> msgspec.Raw:
    try:
        return msgspec.Raw(encode_json(value))
    except (TypeError, ValueError) as error:
        hint = "use plain values (numbers, strings, lists, dictionaries); encode bytes as base64 or hex"
        raise NotCarried(str(error), hint) from error
