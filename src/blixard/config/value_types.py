"""The value types of settings. Each one parses, validates, formats and describes its values.

A type is passed when a setting is declared, as in ``setting(Whole(0, 65535), ...)``. The section calls its ``parse``
method, which raises a ``ValueError`` that shows the rejected value and what is allowed.
"""

from __future__ import annotations

import abc
import contextlib
import json
import math
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import ClassVar, Generic, TypeVar

import msgspec

from blixard.config.units import format_duration, format_size, parse_duration, parse_size
from blixard.errors import InvalidRequest
from blixard.system.local_paths import parse_local_path

MAX_TEXT = 4096
MAX_ENTRIES = 64


def did_you_mean(invalid: str, known: Iterable[str], *, cutoff: float = 0.6) -> str:
    """Return ``; did you mean 'x'?`` for a close match, or an empty string. ``cutoff`` is as in ``difflib``."""
    import difflib  # Imported lazily: only needed for error messages.

    close = difflib.get_close_matches(invalid, list(known), n=1, cutoff=cutoff)
    return f"; did you mean {close[0]!r}?" if close else ""


T = TypeVar("T")


class ValueType(msgspec.Struct, Generic[T], frozen=True):
    """Base class of the value types."""

    @abc.abstractmethod
    def parse(self, value: object) -> T:
        """Parse and validate a string or TOML value."""

    @abc.abstractmethod
    def describe(self) -> str:
        """Return a description of the allowed values, for a table cell."""

    def show(self, value: T) -> str:
        """Return the value as a TOML literal that ``parse`` accepts."""
        return json.dumps(value, ensure_ascii=False)


class Integer(ValueType[int], frozen=True):
    low: int
    high: int

    def parse(self, value: object) -> int:
        if isinstance(value, str) and value.strip().lstrip("-").isdecimal() and len(value) <= 20:
            value = int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            raise ValueError(f"{value!r} is not a whole number; expected a {self.describe()}")  # noqa: TRY004 -- sections catch ValueError
        if not self.low <= value <= self.high:
            raise ValueError(f"{value} is out of range; expected {self.low} to {self.high}")
        return value

    def describe(self) -> str:
        return f"whole number, {self.low} to {self.high}"


class Number(ValueType[float], frozen=True):
    low: float
    high: float

    def parse(self, value: object) -> float:
        number = _to_float(value)
        if number is None:
            raise ValueError(f"{value!r} is not a number; expected a {self.describe()}")
        if not self.low <= number <= self.high:
            raise ValueError(f"{number:g} is out of range; expected {self.low:g} to {self.high:g}")
        return number

    def describe(self) -> str:
        return f"number, {self.low:g} to {self.high:g}"


def _to_float(value: object) -> float | None:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None
    try:
        number = float(value)
    except (ValueError, OverflowError):
        return None
    return number if math.isfinite(number) else None


class Flag(ValueType[bool], frozen=True):
    """A boolean. An empty environment variable is false."""

    YES: ClassVar = ("true", "yes", "on", "1")
    NO: ClassVar = ("false", "no", "off", "0", "")

    def parse(self, value: object) -> bool:
        item = value.strip().lower() if isinstance(value, str) else value
        if isinstance(item, bool):
            return item
        if item in self.YES:
            return True
        if item in self.NO:
            return False
        raise ValueError(f"{value!r} is not a boolean; expected true or false")

    def describe(self) -> str:
        return "true or false"


class Duration(ValueType[float], frozen=True):
    """A duration, parsed into seconds."""

    low: float
    high: float

    def parse(self, value: object) -> float:
        seconds = parse_duration(value)
        if not self.low <= seconds <= self.high:
            raise ValueError(f"{value!r} is out of range; expected {self._describe_range()}")
        return seconds

    def show(self, value: float) -> str:
        return json.dumps(format_duration(value))

    def _describe_range(self) -> str:
        return f"{format_duration(self.low)} to {format_duration(self.high)}"

    def describe(self) -> str:
        return f"duration, {self._describe_range()}"


class Size(ValueType[int], frozen=True):
    """A size, parsed into bytes."""

    low: int
    high: int

    def parse(self, value: object) -> int:
        size = parse_size(value)
        if not self.low <= size <= self.high:
            raise ValueError(f"{value!r} is out of range; expected {self._describe_range()}")
        return size

    def show(self, value: int) -> str:
        return json.dumps(format_size(value))

    def _describe_range(self) -> str:
        return f"{format_size(self.low)} to {format_size(self.high)}"

    def describe(self) -> str:
        return f"size, {self._describe_range()}"


class Choice(ValueType[str], frozen=True):
    choices: tuple[str, ...]

    def parse(self, value: object) -> str:
        if isinstance(value, str) and value.strip().lower() in self.choices:
            return value.strip().lower()
        suggestion = did_you_mean(value, self.choices) if isinstance(value, str) else ""
        raise ValueError(f"{value!r} is not one of {', '.join(self.choices)}{suggestion}")

    def describe(self) -> str:
        return "one of " + ", ".join(self.choices)


def describe_unprintable(text: str) -> str:
    """Describe the first unprintable character in ``text``."""
    import unicodedata

    character = next(each for each in text if not each.isprintable())
    if "\udc80" <= character <= "\udcff":
        return f"the byte 0x{ord(character) - 0xDC00:02X} (not UTF-8)"
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'a control or unassigned character')})"


class Text(ValueType[str], frozen=True):
    what: str = "text"
    prefixes: tuple[str, ...] = ()
    """A non-empty value must start with one of these."""
    secret: bool = False

    def parse(self, value: object) -> str:
        if not isinstance(value, str):
            raise ValueError(f"{self._quote(value)} is not text")  # noqa: TRY004 -- sections catch ValueError
        text = value.strip()
        # In an ASCII locale, Python does not decode UTF-8 environment variables.
        with contextlib.suppress(UnicodeError):
            text = text.encode("utf-8", "surrogateescape").decode()
        if len(text) > MAX_TEXT:
            raise ValueError(f"the value has {len(text)} characters; at most {MAX_TEXT} are allowed")
        if not text.isprintable():
            raise ValueError(f"{self._quote(value)} contains {describe_unprintable(text)}, which is not allowed")
        if text and self.prefixes and not text.startswith(self.prefixes):
            raise ValueError(f"{self._quote(text)} does not start with {' or '.join(self.prefixes)}")
        return text

    def _quote(self, value: object) -> str:
        return "the value (hidden)" if self.secret else repr(value)

    def describe(self) -> str:
        return self.what


class Urls(ValueType[str], frozen=True):
    """One or more server URLs, as a list or a comma-separated string. Stored as the latter."""

    prefixes: tuple[str, ...] = ("http://", "https://")

    def parse(self, value: object) -> str:
        items = value.split(",") if isinstance(value, str) else value
        if not isinstance(items, list | tuple) or not all(isinstance(item, str) for item in items):
            raise ValueError(f"{value!r} is not a URL or a list of URLs")
        urls = [item.strip() for item in items if item.strip()]
        if len(urls) > MAX_ENTRIES or len(set(urls)) != len(urls):
            raise ValueError(f"{value!r} contains a duplicate URL or more than {MAX_ENTRIES} entries")
        for url in urls:
            Text("URL", prefixes=self.prefixes).parse(url)
        return ",".join(urls)

    def describe(self) -> str:
        return "http:// or https:// URL, or several"


class PathType(ValueType[Path | None], frozen=True):
    """A path, with ``~`` expanded and relative to the current directory. An empty string means None."""

    optional: bool = True

    def parse(self, value: object) -> Path | None:
        if not isinstance(value, str | Path) or "\0" in str(value):
            raise ValueError(f"{value!r} is not a path")
        if not str(value).strip():
            if self.optional:
                return None
            raise ValueError("is empty; expected a path")
        try:
            return Path(os.path.abspath(parse_local_path(value).expanduser()))  # noqa: PTH100  Path.absolute() keeps '..'
        except InvalidRequest as error:
            raise ValueError(f"{error.message}; {error.hint}") from None
        except RuntimeError:
            raise ValueError(f"{str(value)!r} refers to an unknown home directory; use an absolute path") from None

    def show(self, value: Path | None) -> str:
        return json.dumps("" if value is None else str(value), ensure_ascii=False)

    def describe(self) -> str:
        return "path"


class NameList(ValueType[tuple[str, ...]], frozen=True):
    """A list of names, comma-separated in an environment variable."""

    choices: tuple[str, ...] = ()

    def parse(self, value: object) -> tuple[str, ...]:
        items = [item.strip() for item in value.split(",") if item.strip()] if isinstance(value, str) else value
        if not isinstance(items, list | tuple) or not all(isinstance(item, str) and item for item in items):
            raise ValueError(f"{value!r} is not a list of names")
        if len(items) > MAX_ENTRIES or len(set(items)) != len(items):
            raise ValueError(f"{value!r} contains a duplicate or more than {MAX_ENTRIES} entries")
        for item in items:
            if self.choices and item not in self.choices:
                suggestion = did_you_mean(item, self.choices)
                raise ValueError(f"{item!r} is not one of {', '.join(self.choices)}{suggestion}")
        return tuple(items)

    def show(self, value: tuple[str, ...]) -> str:
        return json.dumps(list(value), ensure_ascii=False)

    def describe(self) -> str:
        return "list of " + (" | ".join(self.choices) if self.choices else "names")


class Networks(ValueType[tuple[str, ...]], frozen=True):
    """A list of IP addresses and networks, comma-separated in an environment variable."""

    def parse(self, value: object) -> tuple[str, ...]:
        import ipaddress  # Imported lazily: rarely needed, and every command loads this module.

        return tuple(str(ipaddress.ip_network(item)) for item in NameList().parse(value))

    def show(self, value: tuple[str, ...]) -> str:
        return NameList().show(value)

    def describe(self) -> str:
        return "list of addresses or networks"


class Labels(ValueType[dict[str, str]], frozen=True):
    """A string mapping: a TOML table, or ``zone=a,disk=fast`` in an environment variable."""

    def parse(self, value: object) -> dict[str, str]:
        pairs = _split_pairs(value) if isinstance(value, str) else value
        if not isinstance(pairs, Mapping) or not all(isinstance(k, str) and k for k in pairs):
            raise ValueError(f'{value!r} is not a table of labels such as {{ zone = "a" }}, or zone=a,disk=fast')
        invalid = [name for name, label in pairs.items() if not isinstance(label, str)]
        if invalid:
            raise ValueError(f'the label {invalid[0]!r} must have a string value; write {invalid[0]} = "…"')
        if len(pairs) > MAX_ENTRIES:
            raise ValueError(f"has {len(pairs)} labels; the limit is {MAX_ENTRIES}")
        return dict(pairs)

    def show(self, value: dict[str, str]) -> str:
        pairs = ", ".join(f"{json.dumps(k)} = {json.dumps(v, ensure_ascii=False)}" for k, v in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"

    def describe(self) -> str:
        return "table of labels"


class Amounts(ValueType[dict[str, int]], frozen=True):
    """An integer mapping: a TOML table, or ``gpu=2,license=1`` in an environment variable."""

    def parse(self, value: object) -> dict[str, int]:
        pairs = _split_pairs(value) if isinstance(value, str) else value
        if not isinstance(pairs, Mapping) or not all(isinstance(k, str) and k for k in pairs):
            raise ValueError(f"{value!r} is not a table of whole numbers such as {{ gpu = 2 }}, or gpu=2,license=1")
        if len(pairs) > MAX_ENTRIES:
            raise ValueError(f"has {len(pairs)} names; the limit is {MAX_ENTRIES}")
        return {name: _AMOUNT.parse(amount) for name, amount in pairs.items()}

    def show(self, value: dict[str, int]) -> str:
        pairs = ", ".join(f"{json.dumps(k)} = {v}" for k, v in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"

    def describe(self) -> str:
        return "table of whole numbers"


_AMOUNT = Integer(1, 1_000_000)


def _split_pairs(text: str) -> dict[str, str] | None:
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if not all("=" in part for part in parts):
        return None
    return {name.strip(): label.strip() for name, _, label in (part.partition("=") for part in parts)}
