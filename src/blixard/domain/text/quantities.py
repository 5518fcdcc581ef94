"""Formatting of counts, durations and sizes."""

from __future__ import annotations

from blixard.domain.rules.limits import MIB

_UNITS = ((86_400, "d", 3_600, "h"), (3_600, "h", 60, "min"), (60, "min", 1, "s"))
"""The length in seconds and the name of each unit, followed by those of the next smaller unit."""


def plural(count: int, word: str, many: str = "") -> str:
    """Format a count, such as ``1 job`` or ``3 jobs``. Pass ``many`` for an irregular plural."""
    return f"{count:,} {word if count == 1 else many or word + 's'}"


def format_duration(seconds: float | None) -> str:
    """Format a duration in at most two units, such as ``1.3 s`` or ``2 h 5 min``. None is formatted as ``-``."""
    if seconds is None:
        return "-"
    if seconds < 0:  # possible with clock skew between hosts
        return f"-{format_duration(-seconds)}"
    if seconds < 0.9995:
        return f"{seconds * 1000:.3g} ms"
    if seconds < 59.95:
        return f"{seconds:.3g} s"
    whole = round(seconds)
    size, unit, below, part = next(each for each in _UNITS if whole >= each[0])
    rest = whole % size // below
    return f"{whole // size} {unit} {rest} {part}" if rest else f"{whole // size} {unit}"


def format_size(size: float) -> str:
    """Format a byte count in a suitable unit, such as ``1.9 TiB``."""
    unit = "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size >= 1023.5:
            size, unit = size / 1024, larger
    return f"{size:,.{0 if size >= 100 else 1}f}".removesuffix(".0") + f" {unit}"


def format_sizes(first: int, second: int) -> tuple[str, str]:
    """Format two sizes for comparison, falling back to MiB or bytes if they would otherwise look equal."""
    for format_one in (format_size, lambda size: f"{size / MIB:,.0f} MiB"):
        if format_one(first) != format_one(second):
            return format_one(first), format_one(second)
    return f"{first:,} bytes", f"{second:,} bytes"
