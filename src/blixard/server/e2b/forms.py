"""Streams the files of a ``multipart/form-data`` body, so that none is held in memory."""

from __future__ import annotations

import msgspec
from python_multipart.exceptions import FormParserError
from python_multipart.multipart import MultipartParser, parse_options_header

from blixard.domain.rules.limits import MAX_HEADER_BYTES
from blixard.errors import InvalidRequest

_QUOTED = {b"%22": b'"', b"%0D": b"\r", b"%0A": b"\n"}
"""Clients escape these characters of file names as browsers do."""


class FormPart(msgspec.Struct, frozen=True):
    """A chunk of one form field. The first chunk of a file carries ``file_name``, and the last has ``is_last`` set."""

    data: bytes = b""
    file_name: str | None = None
    is_first: bool = False
    is_last: bool = False
    is_file: bool = False
    """Whether the field has a file name, or is named ``file``."""


class FormReader:
    """Turns python-multipart's callbacks into values that asynchronous code can consume. Raises ``InvalidRequest``."""

    def __init__(self, content_type: str) -> None:
        if not (boundary := parse_options_header(content_type)[1].get(b"boundary")):
            raise InvalidRequest("the form has no boundary", field="Content-Type")
        self._parts: list[FormPart] = []
        self._name, self._value = bytearray(), bytearray()
        self._header_bytes = 0
        self._file_name: str | None = None
        self._is_file = False
        self._is_complete = False
        try:
            self._parser = MultipartParser(
                boundary,
                {
                    "on_header_field": lambda data, start, end: self._name.extend(data[start:end]),
                    "on_header_value": lambda data, start, end: self._value.extend(data[start:end]),
                    "on_header_end": self._end_header,
                    "on_headers_finished": self._start_part,
                    "on_part_data": lambda data, start, end: self._parts.append(FormPart(data[start:end])),
                    "on_part_end": lambda: self._parts.append(FormPart(is_last=True)),
                    "on_end": self._end,
                },
                max_header_count=MAX_HEADER_BYTES,  # _end_header limits their total size
                max_header_size=MAX_HEADER_BYTES,
            )
        except FormParserError as error:
            raise InvalidRequest(f"invalid multipart boundary: {error}", field="Content-Type") from None

    def feed(self, data: bytes) -> list[FormPart]:
        """Parse ``data`` and return the field chunks that are now available."""
        try:
            self._parser.write(data)
        except FormParserError as error:
            raise InvalidRequest(f"the form is malformed: {error}", field="body") from None
        parts, self._parts = self._parts, []
        return parts

    def finish(self) -> None:
        """Check that the form was not truncated."""
        if not self._is_complete:
            raise InvalidRequest("the form is truncated: missing final boundary", field="body", hint="retry the upload")

    def _end_header(self) -> None:
        self._header_bytes += len(self._name) + len(self._value)
        if self._header_bytes > MAX_HEADER_BYTES:
            raise InvalidRequest("a form field's header is too long", field="body")
        if self._name.lower() == b"content-disposition":
            options = parse_options_header(bytes(self._value))[1]
            name = options.get(b"filename")
            self._is_file = name is not None or options.get(b"name") == b"file"
            self._file_name = None if name is None else _decode_name(name)
        self._name.clear()
        self._value.clear()

    def _start_part(self) -> None:
        self._parts.append(FormPart(file_name=self._file_name, is_first=True, is_file=self._is_file))
        self._is_file = False
        self._file_name, self._header_bytes = None, 0

    def _end(self) -> None:
        self._is_complete = True


def _decode_name(name: bytes) -> str:
    for text, character in _QUOTED.items():
        name = name.replace(text, character)
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise InvalidRequest("a file name is not UTF-8", field="filename") from None
