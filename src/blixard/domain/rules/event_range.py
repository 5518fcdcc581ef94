"""Arithmetic on event numbers, which have a large gap wherever the store was restored."""

from __future__ import annotations

import msgspec

MICROSECONDS_PER_NUMBER = 10
"""No store sustains an event every ten microseconds, so numbers that start from the clock stay behind it."""
PLAUSIBLE_NUMBERS = range(10**14, 9 * 10**14)
"""The years 2001 to 2255. Fifteen digits are exact in JavaScript and in spreadsheets."""
FALLBACK_GAP = 10**11


class EventRange(msgspec.Struct, frozen=True):
    """The numbers of the stored events. A gap is the open interval between its two numbers, and gaps are sorted."""

    oldest: int
    newest: int
    gaps: list[tuple[int, int]]

    def count(self, after: int, last: int) -> int:
        """Return how many numbers in (after, last] are outside the gaps."""
        return self._close_gaps(last) - self._close_gaps(after)

    def move(self, position: int, count: int) -> int:
        """Return the position ``count`` numbers later or earlier, skipping gaps. It is between 0 and ``newest``."""
        moved = self._close_gaps(position) + count
        for start, end in self.gaps:
            if moved > start:
                moved += end - start - 1
        return max(0, min(moved, self.newest))

    def find_restore(self, position: int) -> int | None:
        """Return where a restore continued, if it undid the event at this position."""
        if self.gaps and position > self.newest:
            return self.gaps[-1][1]
        return next((end for start, end in self.gaps if start < position < end), None)

    def _close_gaps(self, position: int) -> int:
        return position - sum(min(position, end - 1) - start for start, end in self.gaps if position > start)


def choose_gap_end(newest: int, now: int, random: float) -> int:
    """Return a number above all that the original store, or an earlier restore of the same backup, has used.

    If this clock or that of an earlier restore was wrong, ``random`` keeps two restores apart instead.
    """
    by_clock = now // MICROSECONDS_PER_NUMBER
    if by_clock > newest and by_clock in PLAUSIBLE_NUMBERS:
        return by_clock
    return newest + int(FALLBACK_GAP * (1 + random))
