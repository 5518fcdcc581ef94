"""Instrument the source, so that one run of the tests shows which of them each mutant could affect.

A test reaches a mutant if it makes the call, uses the SQL statement, or gives the condition another value than the
mutant would. Unlike line coverage, this leaves out the many tests that pass a guard without triggering it.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

from tests.mutation.mutants import Mutant

# Subprocesses report too, if they inherit the test's environment.
PROBE = """
def _probe(name, value=True, mutated=False, seen=set(), os=__import__("os"), open=open):
    test = os.environ.get("PYTEST_CURRENT_TEST")
    if test and bool(value) != mutated and (name, test) not in seen:
        seen.add((name, test))
        with open("/results/reached", "a") as file:
            print(name, test.rpartition(" ")[0], file=file)
    return value
"""
STATEMENTS = "core/storage/statements.py"
STATEMENT_PROBE = """
Statements.__getitem__ = lambda self, name, get=Statements.__getitem__: _probe(name, get(self, name))
"""


def add_probes(text: str, mutants: dict[str, Mutant]) -> str:
    """Wrap the expressions of the mutants, which may contain each other, in calls that preserve their values."""
    characters = list(text)
    for name, mutant in sorted(mutants.items(), key=lambda item: len(item[1].old)):
        is_condition = mutant.new in {"True", "False"}
        opening = f"_probe({name!r}, (" if is_condition else f"(_probe({name!r}) and "
        characters[mutant.start] = opening + characters[mutant.start]
        characters[mutant.end - 1] += f"), {mutant.new})" if is_condition else ")"
    return "".join(characters) + PROBE


def instrument(source: Path, mutants: dict[str, Mutant]) -> dict[str, str]:
    """Return the new text of each file that needs probes."""
    by_file: dict[str, dict[str, Mutant]] = defaultdict(dict)
    for name, mutant in mutants.items():
        if not mutant.statements:
            by_file[mutant.file][name] = mutant
    texts = {file: add_probes((source / file).read_text(), own) for file, own in by_file.items()}
    texts[STATEMENTS] = (source / STATEMENTS).read_text() + PROBE + STATEMENT_PROBE
    return texts
