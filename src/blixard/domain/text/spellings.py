"""The forms in which stored arguments can contain the text of a search."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

_SYNTAX = r"""(?x)
    \s*(?P<mark>[][{}:,])\s*
    | (?P<word>-?\d[\d.eE+-]*|true|false|null|True|False|None)
    | (?P<quote>["'])(?P<string>(?:\\.|(?!(?P=quote))[^\\])*)(?P<end>(?P=quote)|\Z)
"""
_TO_JSON = {"True": "true", "False": "false", "None": "null"}
_TO_PYTHON = {"true": "True", "false": "False", "null": "None", ",": ", ", ":": ": "}


class Spellings(NamedTuple):
    in_call: list[str]
    """The texts to find in a declared call, which Celery writes in Python's notation."""
    opaque: list[str]
    """The signs that a declared call may have the value in a form that cannot be searched."""
    in_json: list[str]
    """The texts to find in compact JSON, outside its strings."""
    strings: dict[str, tuple[str, str]]
    """The two ways in which ``in_json`` escapes each string. JSON that uses a third way cannot be searched."""


class _String(NamedTuple):
    value: str
    is_closed: bool


def make_printable(text: str) -> str:
    """Replace unprintable characters with Python's escapes."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def list_spellings(text: str) -> Spellings:
    """Return the equivalents of a text. Only a part of a structure, such as ``"id": 7``, may differ in its spacing."""
    in_call = {text, make_printable(text), _escape_like_celery(text)}
    in_json = {text} if re.search(r"[][{}:,]", text) else set()
    tokens = _parse_fragment(text)
    if tokens:
        in_json |= {_join(tokens, _TO_JSON, '"', escape) for escape in (_escape_json, _escape_ascii)}
        if re.search(r"""[][{}"']""", text):  # A bare `1,200` or `12:30` is more likely a part of a string.
            in_call.add(_join(tokens, _TO_PYTHON, "'", _escape_like_celery))
    opaque = ["...", " object at 0x"]
    if re.search(r"\b\d{4}-\d\d\b|\d\d:\d\d", text):
        opaque.append("datetime.")
    values = [token.value for token in tokens if isinstance(token, _String)]
    strings = {value: (_escape_json(value), _escape_ascii(value)) for value in values}
    return Spellings(sorted(in_call), opaque, sorted(in_json), strings)


def _parse_fragment(text: str) -> list[str | _String]:
    """Return the tokens of a part of a JSON or Python structure, or none for any other text."""
    matches = list(re.finditer(_SYNTAX, text))
    has_value = any(match["word"] or match["end"] for match in matches)
    is_structure = text.startswith('"') or any(match["mark"] for match in matches)
    if not (has_value and is_structure) or "".join(match[0] for match in matches) != text:
        return []
    try:
        return [match["mark"] or match["word"] or _parse_string(match) for match in matches]
    except ValueError:
        return []


def _parse_string(match: re.Match[str]) -> _String:
    """Raise ``ValueError`` for an invalid escape, including half of a surrogate pair."""
    body = match["string"]
    value = json.loads(f'"{body}"', strict=False) if match["quote"] == '"' else body.replace("\\'", "'")
    return _String(value.encode().decode(), is_closed=bool(match["end"]))


def _join(tokens: list[str | _String], words: Mapping[str, str], quote: str, escape: Callable[[str], str]) -> str:
    return "".join(
        words.get(token, token) if isinstance(token, str) else quote + escape(token.value) + quote * token.is_closed
        for token in tokens
    )


def _escape_json(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)[1:-1]


def _escape_ascii(text: str) -> str:
    return json.dumps(text)[1:-1]


def _escape_like_celery(text: str) -> str:
    """Unlike ``repr``, Celery leaves backslashes as they are."""
    return make_printable(text.replace("'", "\\'"))
