"""Numbers of things, durations and sizes, as users read them."""

from __future__ import annotations

import pytest

from blixard.domain.text.quantities import format_duration, format_size, format_sizes, plural

MIB = 1 << 20


@pytest.mark.parametrize(("count", "shown"), [(0, "0 jobs"), (1, "1 job"), (2, "2 jobs"), (12_345, "12,345 jobs")])
def test_one_thing_is_singular(count: int, shown: str) -> None:
    assert plural(count, "job") == shown
    assert plural(2, "query", "queries") == "2 queries"


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (None, "-"),
        (0, "0 ms"),
        (0.0123, "12.3 ms"),
        (0.9996, "1 s"),
        (59.96, "1 min"),
        (2204, "36 min 44 s"),
        (3599.7, "1 h"),
        (90_061, "1 d 1 h"),
        (-0.02, "-20 ms"),
        (-5, "-5 s"),
        (-7200, "-2 h"),
    ],
)
def test_durations_have_the_unit_that_suits_them_also_before_zero(seconds: float | None, shown: str) -> None:
    assert format_duration(seconds) == shown


@pytest.mark.parametrize(
    ("size", "shown"),
    [
        (0, "0 B"),
        (1023, "1,023 B"),
        (1024, "1 KiB"),
        (1536, "1.5 KiB"),
        (MIB - 1, "1 MiB"),
        (2_000_000 * MIB, "1.9 TiB"),
        (5000 << 40, "5,000 TiB"),
    ],
)
def test_sizes_have_the_unit_that_suits_them(size: int, shown: str) -> None:
    assert format_size(size) == shown


def test_two_sizes_that_differ_look_different() -> None:
    assert format_sizes(16 << 30, 2_000_000 * MIB) == ("16 GiB", "1.9 TiB")
    assert format_sizes(1900 * MIB, 1950 * MIB) == ("1,900 MiB", "1,950 MiB")
    assert format_sizes(1024 * MIB + 1, 1024 * MIB) == ("1,073,741,825 bytes", "1,073,741,824 bytes")
