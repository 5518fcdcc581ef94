"""Find secrets in their common encodings.

Line wrapping and percent-encoding have too many variants to list, so the text is decoded for the search instead.
"""

from __future__ import annotations

import base64
import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping

from blixard.domain.rules.limits import MIN_SECRET_BYTES

Span = tuple[int, int]
MIN_WRAPPED_BYTES = 12
"""Shorter plain values are not matched across lines, because a column of digits or words could spell them."""
MIN_BASE64_PREFIX = 3
"""Ordinary lines often end with a shorter prefix, and must not wait for the next line."""
_LINE_BREAK = re.compile(rb"[\r\n][ \t]*|\\[rn][ \t]*")
_PERCENT_ESCAPE = re.compile(rb"%[0-9A-Fa-f]{2}")
_UNFINISHED_PERCENT_ESCAPE = re.compile(rb"%[0-9A-Fa-f]?\Z")


class Search:
    """Finds ``needles`` in text as it is. Subclasses first replace each match of ``escape``."""

    escape: re.Pattern[bytes] | None = None

    def __init__(self, needles: Iterable[bytes]) -> None:
        self._needles = tuple(needles)
        self._window = 4 * max(map(len, self._needles), default=0) + 64
        """The most text that an unfinished match may cover, which bounds the buffered output."""

    def decode(self, data: bytes) -> bytes:
        return data

    def find(self, data: bytes) -> list[Span]:
        """Return where the needles occur in ``data``."""
        text, spans = self.decode(data), []
        for needle in self._needles:
            end = 0
            while (start := text.find(needle, end)) >= 0:
                end = start + len(needle)
                spans.append((start, end))
        return self._locate(data, spans)

    def find_unfinished(self, data: bytes) -> Iterator[tuple[int, bool]]:
        """Yield the start of each match that more data could complete, and whether its text must be held back."""
        offset = max(len(data) - self._window, 0)
        tail = data[offset:]
        for start, must_wait in self._find_unfinished(tail):
            yield offset + start, must_wait

    def _find_unfinished(self, data: bytes) -> Iterator[tuple[int, bool]]:
        text = self.decode(data)
        if length := max((_measure_overlap(text, needle) for needle in self._needles), default=0):
            yield self._locate(data, [(len(text) - length, len(text))])[0][0], True

    def _locate(self, data: bytes, spans: list[Span]) -> list[Span]:
        """Convert spans of the decoded text to spans of ``data``."""
        if self.escape is None or not spans:
            return spans
        starts, ends, shifts = [], [], [0]
        for match in self.escape.finditer(data):
            starts.append(match.start() - shifts[-1])
            ends.append(starts[-1] + len(self.decode(match[0])))
            shifts.append(match.end() - ends[-1])
        return [(i + shifts[bisect_right(ends, i)], j + shifts[bisect_left(starts, j)]) for i, j in spans]


class PercentSearch(Search):
    """Finds needles of which any bytes are percent-encoded."""

    escape = _PERCENT_ESCAPE

    def decode(self, data: bytes) -> bytes:
        return _PERCENT_ESCAPE.sub(lambda match: bytes([int(match[0][1:], 16)]), data)

    def find(self, data: bytes) -> list[Span]:
        return super().find(data) if b"%" in data else []

    def _find_unfinished(self, data: bytes) -> Iterator[tuple[int, bool]]:
        if b"%" not in data:
            return
        if escape := _UNFINISHED_PERCENT_ESCAPE.search(data, len(data) - 2):
            data = data[: escape.start()]
            # Encoders keep letters and digits, so a progress report such as "50%" need not wait for most secrets.
            yield len(data), any(not needle[:1].isalnum() for needle in self._needles)
        yield from super()._find_unfinished(data)


class WrappedSearch(Search):
    """Finds needles across line breaks, which may be escaped or followed by indentation."""

    escape = _LINE_BREAK

    def __init__(self, needles: Mapping[bytes, int]) -> None:
        """``needles`` maps each needle to the length from which its prefix at the end of a line is held back."""
        super().__init__(needles)
        self._min_prefixes = needles

    def decode(self, data: bytes) -> bytes:
        return _LINE_BREAK.sub(b"", data)

    def _find_unfinished(self, data: bytes) -> Iterator[tuple[int, bool]]:
        for text in {self.decode(data), self.decode(data.removesuffix(b"\\"))}:
            for needle, min_prefix in self._min_prefixes.items():
                if length := _measure_overlap(text, needle):
                    ((start, end),) = self._locate(data, [(len(text) - length, len(text))])
                    yield start, end == len(data) or length >= min_prefix


def build_searches(values: Iterable[str]) -> list[Search]:
    """Return the searches that together find these secrets, or none if there are no secrets."""
    # Programs and shells strip the whitespace that was pasted with a key.
    secrets = {form for value in values for form in (value, value.strip()) if len(form.encode()) >= MIN_SECRET_BYTES}
    if not secrets:
        return []
    plain = {form for secret in secrets for form in _list_plain_forms(secret) if len(form) >= MIN_SECRET_BYTES}
    encoded = {form for secret in secrets for form in _list_base64_forms(secret.encode())}
    unbroken = {_LINE_BREAK.sub(b"", secret.encode()) for secret in secrets}
    wrapped = {form: MIN_WRAPPED_BYTES for form in unbroken if len(form) >= MIN_WRAPPED_BYTES}
    return [
        Search(plain),
        PercentSearch(plain | encoded),
        WrappedSearch(wrapped | dict.fromkeys(encoded, MIN_BASE64_PREFIX)),
    ]


def _list_plain_forms(secret: str) -> list[bytes]:
    in_json = (json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1])
    # Python escapes a single quote only if the surrounding string also has a double quote.
    in_python = (repr(f'"{secret}')[2:-1], repr(f'"{secret}'.encode())[3:-1])
    forms = [
        secret,
        secret.replace(" ", "+"),
        *secret.splitlines(),
        *in_json,
        *(form.replace("/", "\\/") for form in in_json),
        *in_python,
        *(form.replace("\\'", "'") for form in in_python),
    ]
    return [*(form.encode() for form in forms), base64.b64encode(secret.encode())]


def _list_base64_forms(secret: bytes) -> Iterator[bytes]:
    """Yield the characters that depend on nothing but the secret, at each of its three alignments in a longer text."""
    for offset in range(3):
        start, end = -(-8 * offset // 6), 8 * (offset + len(secret)) // 6
        for encode in (base64.b64encode, base64.urlsafe_b64encode):
            yield encode(bytes(offset) + secret)[start:end]


def _measure_overlap(text: bytes, needle: bytes) -> int:
    """Return the length of the longest suffix of ``text`` that is a proper prefix of ``needle``."""
    first = needle[0]
    start = text.find(first, max(len(text) - len(needle) + 1, 0))
    while start >= 0 and not needle.startswith(text[start:]):
        start = text.find(first, start + 1)
    return 0 if start < 0 else len(text) - start
