"""The release tier: repetitions and matrix cells that `make test-release` runs instead of CI."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

import pytest

_TEST = re.compile(r"`(tests/[\w/]+\.py(?:::\w+)?)`")


def cells(values: Iterable[object], *, ci: Collection[object]) -> list[object]:
    """Return parameters for a test, of which only those in ``ci`` stay out of the release tier."""
    values = list(values)
    assert all(each in values for each in ci), ci
    return [pytest.param(value, marks=() if value in ci else pytest.mark.release) for value in values]


def find_unchecked_guarantees(index: str, is_release: Mapping[str, bool]) -> list[str]:
    """Return the cases of each test that comes first in a row of the index, but has no case in CI.

    ``index`` is the text of PROMISES.md, and ``is_release`` has the ids of all cases of the collected files.
    """
    cases: dict[str, list[str]] = {}
    for case in is_release:
        path, *_, function = case.partition("[")[0].split("::")
        for name in (path, f"{path}::{function}"):
            cases.setdefault(name, []).append(case)
    first = (cases.get(found[1], []) for row in index.splitlines() if (found := _TEST.search(row)))
    return [case for group in first if all(map(is_release.get, group)) for case in group]
