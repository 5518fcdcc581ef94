"""Generation of ids that sort by creation time and are unique without coordination."""

from __future__ import annotations

import os
import threading
import time

_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"  # Crockford's base 32: no i, l, o, u
_PAIRS = [first + second for first in _ALPHABET for second in _ALPHABET]
"""All two-digit strings. Formatting two digits at a time is faster for large batches."""
_HEAD = range(120, 19, -10)
"""Bit offsets of the leading digit pairs, which rarely change within a batch."""


class IdGenerator:
    """A generator of monotonically increasing ids, modeled on ULID (https://github.com/ulid/spec).

    An id has 26 characters: 10 encode the time in milliseconds, and 16 encode a random number that is incremented for
    each id within the same millisecond.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = 0
        self._last = 0
        self._random = 0

    def next(self, prefix: str) -> str:
        """Return an id of the form ``<prefix>_<26 characters>``. Thread-safe and fork-safe."""
        return self.next_many(prefix, 1)[0]

    def next_many(self, prefix: str, count: int) -> list[str]:
        """Return ``count`` ids in increasing order."""
        with self._lock:
            now = time.time_ns() // 1_000_000
            if now > self._last or self._pid != os.getpid():
                self._last = max(now, self._last)
                self._pid = os.getpid()
                # Equivalent to secrets.randbits(79), but importing secrets would add 5 ms to startup.
                self._random = int.from_bytes(os.urandom(10)) >> 1
            else:
                self._random += 1
            first = self._last << 80 | self._random
            self._random += count - 1
        return _format_ids(f"{prefix}_", first, count)


def _format_ids(start: str, first: int, count: int) -> list[str]:
    """Format ``count`` consecutive numbers from ``first`` as 26-digit ids with the prefix ``start``.

    The leading digits rarely change, so they are formatted only once per run.
    """
    ids: list[str] = []
    while len(ids) < count:
        head = start + "".join([_PAIRS[first >> shift & 1023] for shift in _HEAD])
        low = first & 0xFFFFF
        high = min(low + count - len(ids), 1 << 20)
        ids += [f"{head}{_PAIRS[number >> 10]}{_PAIRS[number & 1023]}" for number in range(low, high)]
        first += high - low
    return ids


_generator = IdGenerator()


def new_job_id() -> str:
    return _generator.next("job")


def new_job_ids(count: int) -> list[str]:
    return _generator.next_many("job", count)


def read_job_time(job_id: str) -> float | None:
    """Return the Unix time at which a job's id was generated, or None if its submitter chose another form."""
    digits = job_id.removeprefix("job_")
    if len(digits) != 26 or digits == job_id or digits[0] != "0" or digits.strip(_ALPHABET):
        return None
    return sum(_ALPHABET.index(digit) << 5 * place for place, digit in enumerate(reversed(digits[:10]))) / 1000


def new_id(prefix: str) -> str:
    """Return a new id such as ``worker_01jd…``."""
    return _generator.next(prefix)
