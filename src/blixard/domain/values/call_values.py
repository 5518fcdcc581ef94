"""Encodes the arguments and results of a function's calls. See ``typed_values`` for a single value."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any  # Jobs pass arbitrary values.

import msgspec

from blixard.domain.payload import Encoding
from blixard.domain.values.converters import ANYTHING, Converter, NotCarried
from blixard.domain.values.encodings import read_value, set_at_path
from blixard.domain.values.stored_types import ANNOTATED, Node, decode_types, encode_types
from blixard.domain.values.typed_calls import get_call_types
from blixard.domain.values.typed_json import attach_types
from blixard.domain.values.typed_values import ValueCodec, asks_for_plain, encode_form
from blixard.errors import ValueRefused

Path = Sequence[str | int]
Arguments = tuple[list[Any], dict[str, Any]]
BoundValue = tuple[Path, str, Any, str | None]
"""Where another job's result goes in ``[args, kwargs]``, and its encoding, decoded JSON and types."""
_CallNodes = tuple[dict[int, Node], dict[str, Node]]
"""The nodes of the positional and keyword arguments that have one."""


class CallCodec(msgspec.Struct, frozen=True):
    """``function`` is None if the caller knows only a job's id or name. The other fields are as in ``ValueCodec``."""

    function: Callable[..., object] | None
    is_inline: bool = False
    keeps_types: bool = True

    @property
    def result(self) -> ValueCodec:
        function = self.function
        return self._make_codec(lambda: ANYTHING if function is None else get_call_types(function).returned)

    @property
    def yielded(self) -> ValueCodec:
        function = self.function
        return self._make_codec(lambda: ANYTHING if function is None else get_call_types(function).yielded)

    def _make_codec(self, get_annotation: Callable[[], Converter]) -> ValueCodec:
        is_inline = self.is_inline and self.function is not None
        return ValueCodec(get_annotation, is_inline, self.keeps_types, hasattr(self.function, "__wrapped__"))

    def _get_parameter(self, top: str | int, name: str | int) -> tuple[str, Converter]:
        if self.function is None:
            return str(name), ANYTHING
        return get_call_types(self.function).get_parameter(top, name)

    def _get_codec(self, top: str | int, name: str | int) -> ValueCodec:
        return self._make_codec(lambda: self._get_parameter(top, name)[1])

    def _locate(self, error: NotCarried, top: str | int, name: str | int) -> NotCarried:
        return error.within(f"argument {self._get_parameter(top, name)[0]}")

    def write_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Return the JSON of ``[args, kwargs]`` with its types, or raise ``ValueRefused``."""
        try:
            positional, positional_nodes = self._write_each(0, enumerate(args))
            named, named_nodes = self._write_each(1, kwargs.items())
            types = encode_types((positional_nodes, named_nodes)) if positional_nodes or named_nodes else None
            return attach_types(encode_form([list(positional.values()), named]), types)
        except NotCarried as error:
            raise ValueRefused(str(error), field="arguments", hint=error.hint) from None

    def _write_each(self, top: int, arguments: Iterable[tuple[Any, Any]]) -> tuple[dict[Any, Any], dict[Any, Node]]:
        forms, nodes = {}, {}
        for name, value in arguments:
            try:
                forms[name], node = self._get_codec(top, name).write_form(value, is_checked=self.function is not None)
            except NotCarried as error:
                raise self._locate(error, top, name) from None
            if node is not None:
                nodes[name] = node
        return forms, nodes

    def read_call(self, args: list[Any], kwargs: dict[str, Any], types: str | None) -> Arguments:
        """Reverse ``write_call`` for decoded JSON. Raises ``NotCarried``, for example if another client wrote it."""
        try:
            positional, named = msgspec.convert(decode_types(types) or [{}, {}], _CallNodes, str_keys=True)
        except msgspec.ValidationError:
            raise NotCarried("the stored types are malformed") from None
        return (
            [self._read_one(0, index, form, positional.get(index)) for index, form in enumerate(args)],
            {name: self._read_one(1, name, form, named.get(name)) for name, form in kwargs.items()},
        )

    def _read_one(self, top: int, name: str | int, form: Any, node: Node) -> Any:
        try:
            return self._get_codec(top, name).read_form(form, node)
        except NotCarried as error:
            raise self._locate(error, top, name) from None

    def insert_results(self, arguments: Arguments, results: Iterable[BoundValue]) -> Arguments:
        """Return the arguments with the results of other jobs in their places. Raises ``NotCarried``."""
        for path, encoding, form, types in results:
            try:
                value = None if form is None else self._read_result(arguments, path, encoding, form, types)
            except NotCarried as error:
                raise self._locate(error, path[0], path[1]) from None
            arguments = set_at_path(arguments, path, value)
        return arguments

    def _read_result(self, arguments: Arguments, path: Path, encoding: str, form: Any, types: str | None) -> Any:
        if encoding not in {Encoding.JSON, Encoding.TYPED}:
            if self.is_inline:
                raise NotCarried(f"a result with encoding {encoding} cannot be used as a typed argument")
            return read_value(encoding, form)
        node = decode_types(types) if self.keeps_types else None
        if node == ANNOTATED or (node is None and encoding == Encoding.TYPED):
            assert self.function is not None  # Only a job's own process inserts results.
            return (get_call_types(self.function).find_converter(path, arguments) or ANYTHING).read(form)
        if node is None:
            return form
        top, name, *deeper = path
        codec = self._get_codec(top, name)
        argument = arguments[int(top)][name] if deeper else form  # type: ignore[index]  # the path is the submitter's
        value = codec.read_exactly(form, node, flattens=asks_for_plain(codec.get_annotation(), argument))
        for step in reversed(deeper):  # The annotation is that of the whole argument.
            form, node = ([form], ("list", (node,))) if type(step) is int else ({step: form}, ("dict", None, (node,)))
        codec.check_text(form, node)
        return value
