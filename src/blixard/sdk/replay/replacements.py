"""Distinguishes a call that new code has replaced from one that it has removed, and from an inserted one."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable


class Replacements:
    """Aligns the commands of new code with those of the earlier code, as a diff does. Keys are those of the journal."""

    def __init__(self) -> None:
        self.found: dict[str, str] = {}
        """The earlier commands that new code has passed over, each with the call that it made in their place.

        The code may still repeat them later.
        """
        self.ahead: OrderedDict[str, None] = OrderedDict()
        """The earlier commands that the new code has yet to repeat or skip."""
        self._new: dict[str, str] = {}
        """The new calls since the latest repeated command."""

    def begin(self, earlier: Iterable[str]) -> None:
        """Start to compare with the commands that preceded a change of code, in their order."""
        self.end()
        self.ahead = OrderedDict.fromkeys(earlier)

    def add(self, key: str, call: str) -> None:
        if self.ahead:
            self._new[key] = call

    def repeat(self, key: str) -> None:
        if key in self.ahead:
            self._pass_over(key)

    def observe(self, subject: str) -> None:
        """Record a first outcome. Unless it is that of a new call, the run has advanced beyond the earlier code."""
        if subject not in self._new:
            self.end()

    def end(self) -> None:
        self._pass_over(None)

    def _pass_over(self, until: str | None) -> None:
        while self.ahead and (key := self.ahead.popitem(last=False)[0]) != until:
            if self._new:
                self.found.setdefault(key, next(iter(self._new.values())))
        self._new.clear()
