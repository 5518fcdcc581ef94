"""Fits text into a response, and says what was cut."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Mapping, Sequence

from blixard.domain.text.quantities import plural

MAX_TEXT = 20_000
"""Maximum number of characters in a response."""
MAX_NAMES_TEXT = 1_500
"""Maximum number of characters in a list of paths that is only part of a response."""


def count_fitting(parts: Sequence[str], limit: int = MAX_TEXT, separator: str = "") -> int:
    """Return how many of the first parts fit into ``limit`` characters."""
    ends = itertools.accumulate(len(part) + len(separator) for part in parts)
    return bisect.bisect_right(list(ends), limit)


def join_fitting(parts: Sequence[str], limit: int = MAX_TEXT, separator: str = "\n") -> str:
    """Join the first parts that fit, and say how many others there are."""
    count = count_fitting(parts, limit, separator)
    rest = [f"[{len(parts) - count} more of {len(parts)} omitted]"] if count < len(parts) else []
    return separator.join([*parts[:count], *rest])


def join_paths(paths: Sequence[str]) -> str:
    """List paths, the least nested first, so that a large generated directory does not displace the others."""
    ordered = sorted(paths, key=lambda path: (path.count("/"), path))
    return join_fitting(ordered, MAX_NAMES_TEXT, ", ")


def describe_groups(groups: Mapping[str, Sequence[str]]) -> list[str]:
    """Return a line for each heading that has paths."""
    return [f"{heading}: {join_paths(paths)}" for heading, paths in groups.items() if paths]


def select_lines(lines: Sequence[str], first: int, wanted: int) -> str:
    """Return up to ``wanted`` of a file's lines from the number ``first``, and their range unless it is everything."""
    if not lines:
        return "It is empty."
    if first > len(lines):
        return f"The file has {plural(len(lines), 'line')}."
    chosen = lines[first - 1 : first - 1 + wanted]
    count = count_fitting(chosen)
    if not count:
        part = f"the first {MAX_TEXT} of {len(chosen[0])} characters of line {first} of {len(lines)}"
        return f"{chosen[0][:MAX_TEXT]}\n[truncated to {part}; read the rest with a command]"
    shown = "".join(chosen[:count])
    return shown if count == len(lines) else f"{shown}\n[lines {first} to {first + count - 1} of {len(lines)}]"


def truncate(output: str, where: str = "") -> str:
    """Cut a program's long output in the middle, since errors are usually at its end."""
    half = MAX_TEXT // 2
    omitted = len(output) - MAX_TEXT
    return output if omitted <= 0 else f"{output[:half]}\n[… {omitted} characters omitted{where} …]\n{output[-half:]}"
