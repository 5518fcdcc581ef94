"""The tool behind ``make mutate``."""

import os
import select
from pathlib import Path

import pytest

from tests.mutation.mutants import AREAS, SQL, draw, find_changed_statements, list_mutants
from tests.mutation.probes import add_probes
from tests.mutation.scratch import ROOT, SOURCE, Report, Scratch
from tests.mutation.trial import choose_tests, judge
from tests.waiting import PATIENCE

PYTHON = """
def admit(jobs, paused, log):
    if "é" in jobs and not paused:
        jobs.append(min(jobs) if log else "z")
    if paused:
        log.append("paused")
    return [job for job in jobs if job]
"""
MUTANTS = list(list_mutants("queue.py", PYTHON))


def test_python_loses_conditions_and_calls_but_not_logging():
    assert [(mutant.old, mutant.new) for mutant in MUTANTS] == [
        ('"é" in jobs', "True"),
        ("not paused", "True"),
        ('jobs.append(min(jobs) if log else "z")', "None"),
        ("min", "max"),
        ("log", "False"),
        ("job", "True"),
    ]


def test_sql_loses_one_of_several_conditions():
    text = """-- name: find
        -- This AND that.
        SELECT 1 FROM a WHERE b = 'AND' AND c BETWEEN 1 AND 2 AND d IN (SELECT e FROM f WHERE g) ORDER BY h;"""
    assert [mutant.old for mutant in list_mutants("a.sql", text)] == ["b = 'AND'", "d IN (SELECT e FROM f WHERE g)"]


def test_sql_that_does_not_compile_is_left_out(tmp_path):
    text = "-- name: find\n-- Find.\nSELECT :a FROM t INDEXED BY i WHERE a = :a AND b = 1;"
    (tmp_path / SQL).mkdir(parents=True)
    (tmp_path / SQL / "a.sql").write_text(text)
    (tmp_path / SQL / "../schema.sql").write_text("CREATE TABLE t (a, b); CREATE INDEX i ON t (a) WHERE b = 1;")
    assert [find_changed_statements(tmp_path, each) for each in list_mutants(f"{SQL}a.sql", text)] == [("find",), ()]


def test_every_pattern_matches_a_file():
    assert [each for patterns in AREAS.values() for each in patterns if not any((ROOT / SOURCE).glob(each))] == []


def test_a_seed_repeats_its_draw(tmp_path):
    (tmp_path / "job").mkdir()
    (tmp_path / "job/steps.py").write_text(PYTHON)
    assert draw(tmp_path, 1, 30, AREAS) == draw(tmp_path, 1, 30, AREAS) != draw(tmp_path, 2, 30, AREAS)
    assert draw(tmp_path, 1, 30, ["values"]) == {}


def test_probes_report_only_the_mutants_that_would_differ(tmp_path):
    reached = tmp_path / "reached"
    module = {"open": lambda _, mode: reached.open(mode)}
    exec(add_probes(PYTHON, {str(number): mutant for number, mutant in enumerate(MUTANTS)}), module)
    assert module["admit"](["a", "é"], False, ["started"]) == ["a", "é", "a"]
    assert {line.split()[0] for line in reached.read_text().splitlines()} == {"2", "3", "4"}


def test_related_tests_run_first_and_slow_ones_not_at_all():
    durations = {"test_other": 0.1, "test_pause": 0.2, "test_slow": 60}
    assert choose_tests(MUTANTS[1], durations, 10) == ["test_pause", "test_other"]


@pytest.mark.parametrize(
    ("mutated", "original", "caught_by"),
    [([False, False], [True], "test"), ([True], [], None), ([False, True], [], None), ([False, False], [False], None)],
    ids=["caught", "passes", "flaky", "broken"],
)
def test_a_catch_must_repeat_and_need_the_mutant(tmp_path, mutated, original, caught_by):
    outcomes = {True: iter(mutated), False: iter(original)}

    class ScriptedScratch(Scratch):
        def test(self, arguments, changes, seconds, plan):
            return Report(passed={"test": 1} if next(outcomes[bool(changes)]) else {})

    (tmp_path / SOURCE).mkdir(parents=True)
    (tmp_path / SOURCE / "queue.py").write_text(PYTHON)
    assert judge(ScriptedScratch(tmp_path, tmp_path / "log"), MUTANTS[0], {"test": 1}, 10).caught_by == caught_by


@pytest.mark.integration
@pytest.mark.sandboxed
class TestSandbox:
    @pytest.fixture
    def scratch(self, tmp_path):
        scratch = Scratch(tmp_path / "tree", tmp_path / "log")
        scratch.tree.mkdir()
        assert scratch.run(["touch", "source"], [], PATIENCE, writable=True) == 0, scratch.log.read_text()
        return scratch

    def test_files_and_the_network_are_out_of_reach(self, scratch, tmp_path):
        outside = tmp_path / "outside"
        outside.touch()
        script = f"rm source {outside}; readlink /proc/self/ns/net"
        assert scratch.run(["sh", "-c", script], [], PATIENCE, writable=False) == 0
        assert outside.exists()
        assert (scratch.tree / "source").exists()
        assert str(Path("/proc/self/ns/net").readlink()) not in scratch.log.read_text()

    @pytest.mark.parametrize(("ending", "seconds", "exit_code"), [("true", PATIENCE, 0), ("wait", 0.2, 137)])
    def test_no_process_outlives_a_run(self, scratch, ending, seconds, exit_code):
        scratch.log.unlink()
        os.mkfifo(scratch.log)
        with os.fdopen(os.open(scratch.log, os.O_RDONLY | os.O_NONBLOCK), "rb") as output:
            script = f"setsid sleep {2 * PATIENCE} & {ending}"
            assert scratch.run(["sh", "-c", script], [], seconds, writable=False) == exit_code
            select.select([output], [], [], PATIENCE)
            assert output.read() == b"", "a process still holds the pipe"
