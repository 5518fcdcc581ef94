"""Warns about a step that ends with unsaved changes in ``out/``, because a replay would not make them again."""

from __future__ import annotations

import math
import os
import stat
import time
from collections import Counter
from collections.abc import Callable, Iterable

from blixard.domain.job_io.job_warning import WarningTopic
from blixard.job.long_runs import HistoryReporter

BUDGET_SECONDS = 0.05
"""The CPU time that an attempt may spend on listing the directory."""
MAX_WATCHED_STEPS = 50
"""How many steps of each name are checked, so that a long loop leaves some of the budget to later steps."""
Entries = Iterable[tuple[str, os.stat_result]]


class StepFiles:
    """Compares the directory before and after the steps of one attempt."""

    def __init__(self, iter_entries: Callable[[], Entries], reporter: HistoryReporter) -> None:
        self._iter_entries = iter_entries
        self._reporter = reporter
        self._seconds_left = BUDGET_SECONDS
        self._counts: Counter[str] = Counter()
        self._forced_checks = 0
        self._saved: int | None = None

    def force_checks(self) -> None:
        """Check the next ``MAX_WATCHED_STEPS`` steps whatever that costs, as the rules of ``resume`` promise."""
        self._forced_checks = MAX_WATCHED_STEPS

    def mark_saved(self) -> None:
        if self._counts:
            self._saved = self._take_snapshot(is_forced=self._forced_checks > 0)

    def watch(self, name: str) -> Callable[[], None] | None:
        """Return the check to call if the step succeeds, if any. A retry runs a failed step again."""
        self._counts[name] += 1
        is_forced = self._forced_checks > 0
        if is_forced:
            self._forced_checks -= 1
        elif self._counts[name] > MAX_WATCHED_STEPS:
            return None
        before = self._take_snapshot(is_forced=is_forced)
        return None if before is None else lambda: self._check(name, before, is_forced=is_forced)

    def _check(self, name: str, before: int, *, is_forced: bool) -> None:
        if self._take_snapshot(is_forced=is_forced) not in {None, before, self._saved}:
            text = (
                f"out/ changed during step {name!r}; a replay skips the step and loses those changes, so return "
                "values from steps, and write the files between them"
            )
            self._reporter.warn(WarningTopic.CHECKPOINT_ORDER, text, key="files of a step")

    def _take_snapshot(self, *, is_forced: bool) -> int | None:
        """Return a number that changes when the files do, or None if the budget is spent."""
        allowed = math.inf if is_forced else self._seconds_left
        if allowed <= 0:
            return None
        started_at = time.thread_time()
        snapshot = _hash_files(self._iter_entries(), started_at + allowed)
        self._seconds_left -= time.thread_time() - started_at
        return snapshot


def _hash_files(entries: Entries, deadline: float) -> int | None:
    files = set()
    for path, status in entries:
        if time.thread_time() >= deadline:
            return None
        if not stat.S_ISDIR(status.st_mode):
            files.add((path, status.st_size, status.st_mtime_ns))
    return hash(frozenset(files))
