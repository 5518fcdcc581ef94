"""Grouping of errors whose messages differ only in numbers and quoted strings."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from blixard.domain.rules.limits import MAX_JOB_PROBLEMS, MAX_PATTERNS

SLOT_MINUTES = 10
"""Length of the time slots in which an error group's occurrences are counted."""
SLOTS = 24 * 60 // SLOT_MINUTES
"""Number of time slots to keep."""
MAX_LINE = 300
"""Maximum number of characters of an error's first line to compare and display."""
ELLIPSIS = "…"
_QUOTED = re.compile(r"(?<!\w)(?:'[^']*'|\"[^\"]*\"|`[^`]*`)(?!\w)")
_NUMBER = re.compile(r"((?:exit (?:code|status)|signal) \d+)|(?<![^\W\d]|[.:+-])[\w.:+-]*\d[\w.:+-]*")
"""Matches words that contain digits. Group 1 captures exit codes and signal numbers, which are significant.

Without the lookbehind, a word that has no digit would be searched again from each of its characters.
"""
INTERPRETERS = frozenset({"bash", "dash", "node", "perl", "python", "python3", "ruby", "sh", "zsh"})
"""Interpreters, whose names do not indicate what a job does."""


class ProblemKey(NamedTuple):
    """The key of an error group. Empty fields are wildcards, used for overflow groups once a limit is reached."""

    namespace: str
    name: str
    error_type: str
    pattern: str


def find_first_line(message: str) -> str:
    """Return the first non-blank line, truncated to ``MAX_LINE`` characters."""
    return next((line.strip() for line in message.splitlines() if line.strip()), "")[:MAX_LINE]


def normalize_message(line: str) -> str:
    """Replace quoted strings and words that contain digits with an ellipsis. Exit codes and signals are kept."""
    return _NUMBER.sub(lambda match: match[1] or ELLIPSIS, _QUOTED.sub(ELLIPSIS, line))


class KnownProblems:
    """Assigns failed jobs to error groups while enforcing the limits on the number of groups."""

    def __init__(self, keys: Iterable[ProblemKey]) -> None:
        self._keys = set(keys)
        self._per_namespace = Counter(key.namespace for key in self._keys)
        self._patterns = Counter(key[:3] for key in self._keys)

    def register(self, key: ProblemKey) -> ProblemKey:
        """Register and return the key, or a more general overflow key if there are already too many groups."""
        if key not in self._keys and self._patterns[key[:3]] >= MAX_PATTERNS:
            key = key._replace(pattern="")
        if key not in self._keys and self._per_namespace[key.namespace] >= MAX_JOB_PROBLEMS:
            key = ProblemKey(key.namespace, "", "", "")
        if key not in self._keys:
            self._keys.add(key)
            self._per_namespace[key.namespace] += 1
            self._patterns[key[:3]] += 1
        return key
