"""Show a map's progress on standard error: a bar on a terminal, otherwise periodic lines."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Protocol, Self

import msgspec
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn
lazy from rich.table import Column

from blixard.cli.output import note, print_line, rich_text
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import format_duration, plural

MIN_STARTUP_SECONDS = 5.0
"""Total startup time below which suggesting ``--warm`` is not worthwhile."""
LINE_SECONDS = 5.0
"""Minimum interval between progress lines when there is no terminal."""


class Tally(msgspec.Struct):
    """Counts of a map's jobs by state. ``before`` is the number already completed when this process started."""

    total: int
    completed: int = 0
    failed: int = 0
    cancelled: int = 0
    running: int = 0
    """0 if unknown, in which case it is not shown."""
    before: int = 0
    start_seconds: float = 0.0
    """Total startup time of the functions that ran in their own process."""
    run_seconds: float = 0.0
    """Total run time of those functions."""

    @property
    def ended(self) -> int:
        return self.completed + self.failed + self.cancelled

    def rate(self, seconds: float) -> float:
        """Return the jobs finished per second, not counting those completed by an earlier run."""
        return max(0, self.ended - self.before) / seconds if seconds > 0 else 0.0

    def estimate_remaining(self, seconds: float) -> float | None:
        rate = self.rate(seconds)
        return (self.total - self.ended) / rate if rate > 0 else None


def count_running(counts: Mapping[JobState, int]) -> int:
    """Return the number of running jobs, or 0 if it is not known.

    A claimed job may be prefetched or already running: workers report the start of a short job only with its result.
    """
    return 0 if counts.get(JobState.CLAIMED) else counts.get(JobState.IN_PROGRESS, 0)


class ProgressDisplay(Protocol):
    """Displays a tally. ``print`` writes results to standard output without corrupting the display."""

    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...
    def show(self, tally: Tally) -> None: ...
    def print(self, lines: str) -> None: ...
    def warn(self, text: str) -> None: ...


def choose_view(*, quiet: bool) -> ProgressDisplay:
    if quiet:
        return SilentDisplay()
    if sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
        return BarDisplay()
    return LineDisplay()


class SilentDisplay:
    """Prints results and warnings, but no progress."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None: ...

    def show(self, tally: Tally) -> None: ...

    def print(self, lines: str) -> None:
        print_line(lines)

    def warn(self, text: str) -> None:
        note(text)


class LineDisplay(SilentDisplay):
    """Prints a line at most every ``LINE_SECONDS``, and only after a change."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._started_at = self._last = clock()
        self._shown = -1

    def show(self, tally: Tally) -> None:
        now = self._clock()
        if now - self._last < LINE_SECONDS or tally.ended in {self._shown, tally.total}:
            return
        self._last, self._shown = now, tally.ended
        note(describe_progress(tally, now - self._started_at))


def format_rate(rate: float) -> str:
    return f"{rate:,.0f}/s" if rate >= 100 else f"{rate:.3g}/s"


def describe_progress(tally: Tally, seconds: float) -> str:
    remaining = tally.estimate_remaining(seconds)
    left = f", {format_duration(float(round(remaining)))} left" if remaining is not None else ""
    running = f"{tally.running:,} running, " if tally.running else ""
    return (
        f"{tally.ended:,}/{tally.total:,} done, {tally.failed:,} failed, {running}"
        f"{format_rate(tally.rate(seconds))}{left}"
    )


class BarDisplay:
    """Shows a bar at the bottom of the terminal."""

    def __init__(self) -> None:
        self._progress = _make_bar()
        self._task = self._progress.add_task("map", total=None, count="", failed="", running="", rate="", left="")
        self._started_at = time.monotonic()

    def __enter__(self) -> Self:
        self._progress.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._progress.stop()

    def show(self, tally: Tally) -> None:
        seconds = time.monotonic() - self._started_at
        remaining = tally.estimate_remaining(seconds)
        self._progress.update(
            self._task,
            total=tally.total,
            completed=tally.ended,
            count=f"{tally.ended:,}/{tally.total:,}",
            failed=f"{tally.failed:,} failed" if tally.failed else "",
            running=f"{tally.running:,} running" if tally.running else "",
            rate=format_rate(tally.rate(seconds)),
            left=f"{format_duration(float(round(remaining)))} left" if remaining is not None else "",
        )

    def print(self, lines: str) -> None:
        if sys.stdout.isatty():
            # Standard output shares the terminal with the bar, so print above it.
            self._print_above(lines)
        else:
            print_line(lines)

    def warn(self, text: str) -> None:
        self._print_above(text)

    def _print_above(self, text: str) -> None:
        self._progress.console.print(rich_text(text), soft_wrap=True)


def _make_bar() -> Progress:
    console = Console(stderr=True, highlight=False, no_color=bool(os.environ.get("NO_COLOR")) or None)
    columns = [
        BarColumn(bar_width=None, table_column=Column(ratio=1, min_width=8)),
        TaskProgressColumn(),
        *(
            TextColumn(f"{{task.fields[{name}]}}", style=style, table_column=Column(no_wrap=True))
            for name, style in (("count", ""), ("failed", "red"), ("running", ""), ("rate", ""), ("left", ""))
        ),
    ]
    # Redirecting would send standard output to standard error.
    return Progress(
        *columns, console=console, expand=True, transient=True, redirect_stdout=False, redirect_stderr=False
    )


def suggest_warm(tally: Tally, spec: JobSpec, *, has_inputs: bool = False) -> str | None:
    """Suggest ``--warm`` if most of the map's time went into starting its jobs."""
    if tally.start_seconds < max(tally.run_seconds, MIN_STARTUP_SECONDS):
        return None
    share = round(100 * tally.start_seconds / (tally.start_seconds + tally.run_seconds))
    advice = "use --warm to reuse a warm sandbox (or --warm=fork to give each job its own memory)"
    if has_inputs:
        advice = "use --warm=keep to reuse a process for jobs with the same input files"
    elif spec.image or spec.requirements.image:
        advice = "jobs that use an image import their libraries on every run; use --warm=fork to import them once"
    return f"hint: the jobs spent {share}% of their time starting up and importing modules; {advice}"


def summarize(tally: Tally, seconds: float) -> str:
    """Return the summary of a finished map."""
    parts = [f"{tally.completed:,} completed"]
    parts += [f"{tally.failed:,} failed"] if tally.failed else []
    parts += [f"{tally.cancelled:,} cancelled"] if tally.cancelled else []
    ran = tally.ended - tally.before
    speed = f" ({format_rate(tally.rate(seconds))})" if ran and seconds > 0 else ""
    return f"{plural(tally.total, 'job')}: {', '.join(parts)}; {ran:,} ran now in {format_duration(seconds)}{speed}"
