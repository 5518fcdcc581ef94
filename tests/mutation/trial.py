"""Choose the tests for a mutant, and decide whether they catch it."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence

import msgspec

from tests.mutation.mutants import Mutant
from tests.mutation.scratch import SOURCE, Report, Scratch

FIRST_BATCH = 15
"""Most mutants fail one of the first tests, which spares importing the other files."""
OVERHEAD_SECONDS = 0.1


class Verdict(msgspec.Struct):
    caught_by: str | None = None
    passed: int = 0
    candidates: int = 0

    def __str__(self) -> str:
        if self.caught_by:
            return f"caught by {self.caught_by}"
        return f"SURVIVED {self.passed} of the {self.candidates} tests that reach it"


def find_stems(text: str) -> set[str]:
    return {word[:4] for word in re.findall("[a-z]{3,}", text.lower())}


def rank_tests(mutant: Mutant, durations: dict[str, float]) -> list[str]:
    """Prefer tests that are quick, whose names share rare words with the mutant, and that are not further cases."""
    wanted = find_stems(f"{mutant.file.rpartition('/')[2]} {mutant.scope} {mutant.old}")
    if mutant.statements:
        wanted |= find_stems("statement plans")  # These tests check every statement, and name none.
    shared = {test: wanted & find_stems(test) for test in sorted(durations)}
    frequency = Counter(stem for stems in shared.values() for stem in stems)
    cases: Counter[str] = Counter()
    costs = {}
    for test, stems in shared.items():
        function = test.partition("[")[0]
        cases[function] += 1
        relevance = 1 + sum(math.log(len(shared) / frequency[stem]) for stem in stems)
        costs[test] = (durations[test] + OVERHEAD_SECONDS) * math.sqrt(cases[function]) / relevance**2
    return sorted(costs, key=costs.__getitem__)


def choose_tests(mutant: Mutant, durations: dict[str, float], seconds: float) -> list[str]:
    chosen = []
    for test in rank_tests(mutant, durations):
        if durations[test] <= seconds:
            chosen.append(test)
            seconds -= durations[test]
    return chosen


def judge(scratch: Scratch, mutant: Mutant, durations: dict[str, float], seconds: float) -> Verdict:
    """Run the likeliest of these tests for about ``seconds``, until one of them catches the mutant."""
    mutated = {mutant.file: mutant.apply((scratch.tree / SOURCE / mutant.file).read_text())}

    def run(tests: Sequence[str], changes: dict[str, str], patience: float = 1) -> Report:
        files = sorted({test.partition("::")[0] for test in tests})
        expected = [durations[test] for test in tests]
        timeout = patience * (3 + 3 * max(expected))
        options = ["--exitfirst", f"--timeout={timeout}", "--timeout-method=thread"]
        return scratch.test([*files, *options], changes, 60 + timeout + 5 * sum(expected), plan=tests)

    verdict = Verdict(candidates=len(durations))
    remaining = choose_tests(mutant, durations, seconds)
    batch = remaining[:FIRST_BATCH]
    while batch:
        report = run(batch, mutated)
        verdict.passed += len(report.passed)
        suspect = next((test for test in batch if test not in report.passed), None)
        # Load or an earlier test may be the cause. Alone and with more time, it must fail only with the mutant.
        if suspect and not run([suspect], mutated, patience=3).passed and run([suspect], {}).passed:
            verdict.caught_by = suspect
            break
        remaining = [test for test in remaining if test != suspect and test not in report.passed]
        batch = remaining
    return verdict
