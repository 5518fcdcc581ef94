"""Interleaved measurements, and the Markdown tables that show them."""

from __future__ import annotations

import os
import re
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

Figures = dict[str, float]
Cases = dict[str, Callable[[], Figures | None]]
Statistic = Callable[[list[float]], float]
MIN_TURNS = 3
"""The median of fewer turns would not discard an outlier."""
MISSING = "-"
PREVIOUS = ", previous release"
"""The suffix of a case that repeats another one on the previous release."""


def report(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


@dataclass
class Results:
    """The measurements of one section. A case is one thing to measure, and each turn measures the cases once."""

    turns: list[dict[str, Figures]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    latencies: dict[str, list[float]] = field(default_factory=dict)
    """The milliseconds of each case's jobs in all turns. One turn has too few jobs for a steady p99."""

    def measure(self, cases: Mapping[str, Callable[[], Figures | None]], *, turns: int, seconds: float) -> None:
        """Measure the cases in turns, so that changes in the machine's speed affect them alike.

        Every second turn has the reverse order. A case returns None to sit out a turn. After ``MIN_TURNS``, no turn
        starts that would probably end after ``seconds``.
        """
        started = time.monotonic()
        for turn in range(turns):
            if turn >= MIN_TURNS and (time.monotonic() - started) / turn * (turn + 1) > seconds:
                report(f"  stopped after {turn} of {turns} turns, to stay within {seconds:.0f} s")
                break
            self.turns.append({})
            for name in reversed(list(cases)) if turn % 2 else cases:
                os.sync()  # Otherwise, a case that syncs would pay for the writes of the previous one.
                case_started = time.monotonic()
                try:
                    figures = cases[name]()
                except Exception as error:  # noqa: BLE001 - the other cases still count
                    self.fail(name, error)
                    continue
                if figures is not None:
                    self.turns[-1][name] = figures
                    shown = ", ".join(f"{key} {format_number(value)}" for key, value in figures.items())
                    report(f"  {turn + 1}/{turns} {name} ({time.monotonic() - case_started:.1f} s): {shown}")

    def fail(self, name: str, error: Exception) -> None:
        self.errors.append(f"{name}: {type(error).__name__}: {error}")
        report(f"  FAILED {self.errors[-1]}")

    def value(self, case: str, figure: str, unit: str = "", statistic: Statistic = statistics.median) -> str:
        values = [turn[case][figure] for turn in self.turns if figure in turn.get(case, {})]
        return f"{format_number(statistic(values))} {unit}".strip() if values else MISSING

    def ratio(self, case: str, baseline: str, figure: str, statistic: Statistic = statistics.median) -> str:
        """Return the median of the ratios within a turn, which is steadier than the ratio of the medians."""
        turns = [turn for turn in self.turns if figure in turn.get(case, {}) and turn.get(baseline, {}).get(figure)]
        ratios = [turn[case][figure] / turn[baseline][figure] for turn in turns]
        return f"{statistic(ratios):.2f}" if ratios else MISSING

    def latency(self, case: str, percent: int) -> str:
        """Return a percentile of the latencies of all turns."""
        if case not in self.latencies:
            return MISSING
        return f"{format_number(find_percentile(self.latencies[case], percent))} ms"


def find_percentile(values: Sequence[float], percent: int) -> float:
    return statistics.quantiles(values, n=100, method="inclusive")[percent - 1]


def format_number(value: float) -> str:
    """Round to three significant digits, or two below 10."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:.1f}" if rounded >= 1 else f"{rounded:.2f}"


def format_table(header: Sequence[str], *rows: Sequence[str]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def format_comparison(results: Results, release: str) -> str:
    """Return a table of every figure that was also measured on the previous release, or "" if there is none."""
    measured = {case: figures for turn in results.turns for case, figures in turn.items()}
    rows = []
    for case in measured:
        previous = case + PREVIOUS
        for figure in measured.get(previous, ()):
            values = [results.value(name, figure) for name in (case, previous)]
            rows.append([case, figure, *values, results.ratio(case, previous, figure)])
    return format_table(["Case", "Figure", "This checkout", release, "Ratio"], *rows) if rows else ""


def replace_block(page: str, name: str, text: str) -> str:
    """Replace what stands between a section's markers on a page."""
    start, end = f"<!-- Generated by `make bench`: {name} -->", "<!-- End -->"
    page, count = re.subn(f"{re.escape(start)}.*?{end}", lambda _: f"{start}\n\n{text}\n\n{end}", page, flags=re.DOTALL)
    if count != 1:
        raise ValueError(f"the page must contain {start} exactly once")
    return page
