"""Judges a run from its files: ``python -m tests.counterparts.soak.report DIRECTORY``."""

import itertools
import re
import statistics
import sys
from collections import Counter, defaultdict
from pathlib import Path

from tests.counterparts.soak.guarantees import CONCURRENCY, KINDS, RATES, Workload
from tests.counterparts.soak.leveling import find_levels, is_growing
from tests.counterparts.soak.records import Records, read_lines

MIN_LEVELING_SECONDS = 30 * 60
"""A shorter run is still warming up, so its levels are printed but not judged."""
SLOW_TABLES = (
    *("_blixard_origins", "audit", "batches", "batch_counts"),
    *("history_hours", "history_minutes", "job_signals", "sandboxes"),
)
"""Their rows are kept for hours or days, origins for a million commits, and a workflow's latest 10,000 signals for its
whole run. They are judged only as part of the database's size.
"""


def print_row(name, *cells):
    texts = (f"{cell:.1f}" if isinstance(cell, float) else str(cell) for cell in cells)
    print(name.ljust(40), *(text.rjust(12) for text in texts))


class Report:
    def __init__(self, records):
        self._records = records
        self._entries = read_lines(records.ledger)
        self._workloads = {kind: Workload(kind, self._entries) for kind in KINDS}
        self._samples = records.read("sample")
        self._steps = Counter(entry["name"] for entry in records.read("step"))
        self._silent_periods = [(entry["start"], entry["at"]) for entry in records.read("silent faults")]
        self._start = (records.read("upgraded") or self._samples)[0]["at"]
        self._end = self._samples[-1]["at"]

    def judge(self):
        """Print the figures and the violations, and return the latter."""
        self._print_summary()
        violations = [entry["text"] for entry in self._records.read("violation")]
        violations += [*self._judge_work(), *self._judge_silent_faults(), *self._judge_levels(), *self._find_errors()]
        print(f"\n{len(violations)} violations", *violations, sep="\n")
        return violations

    def _print_summary(self):
        cores = [(b["cpu"] - a["cpu"]) / (b["at"] - a["at"]) for a, b in itertools.pairwise(self._samples)]
        print(f"\n{(self._end - self._start) / 60:.1f} minutes after the upgrade")
        print(f"Cores in use: median {statistics.median(cores):.2f}, mean {statistics.mean(cores):.2f}")
        print("Steps:", dict(self._steps))
        print("Silent faults:", dict(Counter(entry["name"] for entry in self._records.read("fault"))))
        refused = Counter(entry["kind"] for entry in self._entries if entry["event"] == "refused")
        print("Calls refused during outages:", dict(refused))
        for kind, limit in CONCURRENCY.items():
            print(f"Peak concurrency of {kind}: {self._workloads[kind].find_peak_concurrency()} of {limit}")
        for kind, (rate, burst) in RATES.items():
            print(f"Peak burst of {kind}: {self._workloads[kind].find_peak_burst(rate):.2f} of {burst}")

    def _judge_work(self):
        print()
        print_row("Work", "acknowledged", "lost", "repeated", "interrupted", "max stall s")
        cycles = self._steps["deploy"]
        for kind, work in self._workloads.items():
            counts = (len(work.sent), len(work.list_lost()), work.count_repeats(), len(work.first("interrupted")))
            print_row(kind, *counts, work.find_longest_stall(self._start, self._end))
            yield from (f"{kind}: {text}" for text in work.find_violations(self._start, self._end, cycles))
        releases = {entry["release"] for entry in self._workloads["workflow"].events["finished"]}
        if len(releases) != cycles + 2:  # Two more are from before and after the upgrade.
            yield f"the workflow ran {len(releases)} versions of its code, with {cycles} deploys"
        if not any(work.count_repeats() for work in self._workloads.values()):
            yield "no kill interrupted a job"

    def _judge_silent_faults(self):
        long_jobs = Workload("long", self._entries)
        if lost := long_jobs.list_lost():
            yield f"long jobs did not finish: {lost[:5]}"
        for work in (long_jobs, *self._workloads.values()):
            if keys := [key for period in self._silent_periods for key in work.list_disturbed(*period)]:
                yield f"{work.kind}: silent faults interrupted {len(keys)}, such as {keys[:5]}"

    def _omit_silent_periods(self, points):
        """Drop the latencies during silent faults. They last half of each cycle, so they would decide the medians."""
        return [
            (at, value) for at, value in points if not any(start <= at < end for start, end in self._silent_periods)
        ]

    def _collect_series(self):
        series = defaultdict(list)
        for sample in self._samples:
            for name, value in sample["values"].items():
                series[name].append((sample["at"], value))
        for kind, work in self._workloads.items():
            series[f"submit ms: {kind}"] = self._omit_silent_periods(work.latencies("acknowledged"))
            series[f"finish ms: {kind}"] = self._omit_silent_periods(work.latencies("finished"))
        return series

    def _judge_levels(self):
        print()
        is_judged = self._end - self._start >= MIN_LEVELING_SECONDS
        print_row("Medians" if is_judged else "Medians (too short a run to judge)", "quarter 2", "3", "4", "peak")
        for name, points in sorted(self._collect_series().items()):
            levels = find_levels(points, self._start, self._end)
            is_child = "/" in name
            if levels is None:
                if is_judged and not is_child:
                    yield f"{name} was not measured in every quarter"
                continue
            peak = max(value for _, value in points)
            grows = is_growing(name, levels)
            is_minor = is_child or name.startswith("threads") or (name.startswith("rows") and peak < 50)
            if grows or not is_minor:
                print_row(name, *map(float, levels), float(peak), "grows" if grows else "")
            if grows and is_judged and name.removeprefix("rows: ") not in SLOW_TABLES:
                yield f"{name} grows from {levels[0]:.1f} to {levels[-1]:.1f}"

    def _find_errors(self):
        errors = Counter((entry["kind"], entry["text"]) for entry in self._entries if entry["event"] == "error")
        for (kind, text), count in errors.items():
            yield f"{kind}: {text} ({count} times)"
        for log in sorted(self._records.logs.iterdir()):
            is_own = log.name.startswith(("node", "worker-jobs"))  # Applications log the outages that they see.
            if is_own and re.search("Traceback|panicked|data differs", log.read_text(errors="replace")):
                yield f"{log} has a traceback, a panic or a false report of divergence"


if __name__ == "__main__":
    sys.exit(bool(Report(Records(Path(sys.argv[1]))).judge()))
