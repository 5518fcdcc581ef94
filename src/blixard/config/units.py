"""Parses and formats durations and sizes: 500ms, 10s, 7d; 64KiB, 10MB."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from decimal import Decimal

DURATION_UNITS: Mapping[str, Decimal] = {
    "ms": Decimal("0.001"),
    "s": Decimal(1),
    "m": Decimal(60),
    "h": Decimal(3600),
    "d": Decimal(86400),
}
_LONG_DURATIONS = {"sec": "s", "second": "s", "min": "m", "minute": "m", "hour": "h", "day": "d"}
"""Long unit names as in systemd, also in the plural. They are accepted as input but never printed."""
SIZE_UNITS: Mapping[str, Decimal] = {
    "B": Decimal(1),
    "KB": Decimal(10**3),
    "MB": Decimal(10**6),
    "GB": Decimal(10**9),
    "TB": Decimal(10**12),
    "KiB": Decimal(2**10),
    "MiB": Decimal(2**20),
    "GiB": Decimal(2**30),
    "TiB": Decimal(2**40),
}
_SHORT_SIZES = {prefix + suffix: SIZE_UNITS[f"{prefix}iB"] for suffix in ("", "i") for prefix in "KMGT"}
"""Short unit names as in Docker, systemd and Kubernetes. They are accepted as input but never printed."""
_MAX_DAYS = 3650
"""The longest retention period. A larger bare number cannot have been meant as days."""
_QUANTITY = re.compile(r"([0-9]{1,30}(?:\.[0-9]{1,30})?)\s*([A-Za-z]*)")


def parse_duration(value: object) -> float:
    """Parse a duration into seconds, the default unit. Raises ``ValueError``, listing the valid units."""
    return float(_parse(value, DURATION_UNITS, "a duration such as 10s", bare="seconds"))


def explain_ambiguous_period(value: object) -> str:
    """Return the remedy for a duration that may have been meant as days or months, or else an empty string."""
    match = _QUANTITY.fullmatch(str(value).strip())
    if match is None or not Decimal(match[1]):
        return ""
    number, unit = match.groups()
    if unit == "M":
        return f"{number}M could be months or minutes; write {Decimal(number) * 30}d or {number}m"
    if unit:
        return ""
    return f"{number} has no unit; write {f'{number}d or ' if Decimal(number) <= _MAX_DAYS else ''}{number}s"


def parse_size(value: object, *, bare: str = "bytes") -> int:
    """Parse a size into bytes, the default unit, which error messages call ``bare``. Raises ``ValueError``."""
    amount = _parse(value, {**SIZE_UNITS, **_SHORT_SIZES}, "a size such as 64MiB", bare=bare)
    if amount != int(amount):
        raise ValueError(f"{value!r} is not a whole number of bytes")
    return int(amount)


def format_duration(seconds: float) -> str:
    """Return the shortest text that ``parse_duration`` turns back into exactly ``seconds``."""
    return _format(Decimal(repr(seconds)), DURATION_UNITS, "s")


def format_size(size: int) -> str:
    """Return the shortest text that ``parse_size`` turns back into exactly ``size``."""
    return _format(Decimal(size), SIZE_UNITS, "B")


def _parse(value: object, units: Mapping[str, Decimal], wanted: str, *, bare: str) -> Decimal:
    help_text = f"expected {wanted}; units are {', '.join(units)}, and a bare number means {bare}"
    if isinstance(value, int | float) and not isinstance(value, bool):
        if not math.isfinite(value) or value < 0:
            raise ValueError(f"{value!r} is out of range; {help_text}")
        return Decimal(repr(value))
    match = _QUANTITY.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None:
        raise ValueError(f"{value!r} is not valid; {help_text}")
    number, unit = match.groups()
    if not unit:
        return Decimal(number)
    if units is DURATION_UNITS:
        unit = _LONG_DURATIONS.get(unit.lower().removesuffix("s"), unit)
    factor = next((units[name] for name in units if name.lower() == unit.lower()), None)
    if factor is None:
        raise ValueError(f"unknown unit {unit!r} in {value!r}; {help_text}")
    return Decimal(number) * factor


def _format(amount: Decimal, units: Mapping[str, Decimal], base: str) -> str:
    if amount == 0:
        return f"0{base}"
    whole = [f"{int(amount / factor)}{name}" for name, factor in units.items() if amount % factor == 0]
    # Break ties in favor of the larger unit.
    return min(reversed(whole), key=len) if whole else f"{amount:f}{base}"
