"""Remove random conditions and calls from the code behind the guarantees, and report those that no test misses.

A run works on a copy of the checkout in build/mutation. The same arguments continue it, until that is deleted.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from tests.mutation.mutants import AREAS, Mutant, draw
from tests.mutation.probes import instrument
from tests.mutation.scratch import ROOT, SOURCE, Report, Scratch, copy_checkout
from tests.mutation.trial import Verdict, judge

TESTS = {
    "conformance/client": "*",
    "conformance/services/**": "*",
    "conformance/storage": "blobs",
    "dashboard": "incidents",
    "unit/client": "input_directories",
    "unit/core/services/**": "*",
    "unit/core/storage": (
        "backup copy_check file_guard large_blobs local_files repairer replication restore rotation statements"
    ),
    "unit/execution/worker": "deferred fast_path health limits odd_moments outages prefetch refused_reports worker",
    "unit/sdk": "default_encoding emit *_errors published scheduler step_* time_subclasses typed *values",
    "unit/server/api": "access audit authority caller leaks namespaces people routes token_creations topics",
    "unit/testing": "*",
}
"""The test files that concern the areas, by folder."""
FILES_PER_SURVEY = 10
MAX_SURVEY_SECONDS = 1200

T = TypeVar("T")


def list_test_files(tree: Path) -> list[str]:
    patterns = [f"tests/{folder}/test_{name}.py" for folder, names in TESTS.items() for name in names.split()]
    return sorted(str(path.relative_to(tree)) for pattern in patterns for path in tree.glob(pattern))


class Run:
    """One draw. Each step stores its result in the directory, and is not repeated."""

    def __init__(self, directory: Path, seed: int, count: int, areas: list[str], seconds: float) -> None:
        self._directory = directory
        self._seconds = seconds
        self._tree = directory / "tree"
        if not (directory / "mutants.json").exists():
            copy_checkout(self._tree)
        self._mutants = self._once("mutants", dict[str, Mutant], partial(draw, self._tree / SOURCE, seed, count, areas))
        self.verdicts: dict[str, Verdict] = {}

    def execute(self) -> Iterator[str]:
        """Yield a message after each step."""
        survey_files = self._once("files", list[str], partial(list_test_files, self._tree))
        surveys = []
        for start in range(0, len(survey_files), FILES_PER_SURVEY):
            files = survey_files[start : start + FILES_PER_SURVEY]
            survey = self._once(f"survey-{start}", Report, partial(self._survey, files))
            surveys.append(survey)
            yield f"Ran {start + len(files)} of {len(survey_files)} test files without mutants."
            yield from (f"    Leaving out {test}, which failed." for test in sorted(survey.failed))
        for name, mutant in self._mutants.items():
            self.verdicts[name] = self._once(name, Verdict, partial(self._judge, name, surveys))
            yield f"{name} {mutant}\n    {self.verdicts[name]}"

    def retry(self, files: list[str]) -> Iterator[str]:
        """Run test files of the checkout against the survivors that they reach. The score stays as it was."""
        copy_checkout(self._tree, "tests")
        survey = self._survey(files)
        yield from (f"Leaving out {test}, which failed." for test in sorted(survey.failed))
        for name in [name for name, verdict in self.verdicts.items() if not verdict.caught_by]:
            yield f"Retried {name}: {self._judge(name, [survey])}"

    def _once(self, name: str, kind: type[T], compute: Callable[[], T]) -> T:
        path = self._directory / f"{name}.json"
        if not path.exists():
            path.write_bytes(msgspec.json.encode(compute()))
        return msgspec.json.decode(path.read_bytes(), type=kind)

    def _survey(self, files: list[str]) -> Report:
        """Find which tests pass and what they reach. Leave bytecode in the copy, which mutants can only read."""
        scratch = Scratch(self._tree, self._directory / "survey.log")
        probes = instrument(self._tree / SOURCE, self._mutants)
        report = scratch.test(files, probes, MAX_SURVEY_SECONDS, writable=True)
        if not report.is_complete or not report.passed:
            sys.exit(f"The tests do not run even without mutants. See {scratch.log}.")
        scratch.run([sys.executable, "-m", "compileall", "-q", SOURCE], [], MAX_SURVEY_SECONDS, writable=True)
        return report

    def _judge(self, name: str, surveys: list[Report]) -> Verdict:
        mutant = self._mutants[name]
        durations = {
            test: survey.passed[test]
            for survey in surveys
            for probe in mutant.statements or [name]
            for test in survey.reached.get(probe, [])
            if test in survey.passed
        }
        return judge(Scratch(self._tree, self._directory / f"{name}.log"), mutant, durations, self._seconds)


def format_score(verdicts: dict[str, Verdict], area: str = "") -> str:
    caught = [bool(verdict.caught_by) for name, verdict in verdicts.items() if name.startswith(area)]
    return f"{area or 'total'}: caught {sum(caught)} of {len(caught)}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("areas", nargs="*", choices=AREAS, help="default: all")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a new one")
    parser.add_argument("--count", type=int, default=40, help="the number of mutants; default: %(default)s")
    parser.add_argument("--seconds", type=float, default=60, help="test time for one mutant; default: %(default)s")
    parser.add_argument("--retry", nargs="+", metavar="FILE", help="run these improved tests against the survivors")
    arguments = parser.parse_args()
    if not shutil.which("bwrap"):
        sys.exit("Mutants run in a sandbox, which needs Linux and bubblewrap 0.8 or later. Install bubblewrap.")
    directory = ROOT / "build/mutation" / "-".join([str(arguments.seed), str(arguments.count), *arguments.areas])
    print(f"Seed {arguments.seed}. The copy and the logs are in {directory}.", flush=True)
    areas = arguments.areas or list(AREAS)
    run = Run(directory, arguments.seed, arguments.count, areas, arguments.seconds)
    for message in run.execute():
        print(message, flush=True)
    for area in [*areas, ""]:
        print(format_score(run.verdicts, area))
    if arguments.retry:
        for message in run.retry(arguments.retry):
            print(message, flush=True)


if __name__ == "__main__":
    main()
