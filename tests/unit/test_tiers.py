"""Every test is in exactly one tier, CI runs all tiers, and it fails on a skipped test."""

import fnmatch
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import tiers
from tests.release import CELLS, find_unchecked_guarantees, is_listed

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("path", "markers", "tier"),
    [
        ("unit/test_errors.py", set(), "default"),
        ("integration/test_cli.py", {"timeout", "default"}, "default"),
        ("integration/test_cli.py", {"default", "integration"}, "integration"),
        ("dashboard/test_graph.py", {"integration", "browser"}, "browser"),
        ("integration/test_cli_serve.py", set(), "integration"),
        ("conformance/backends/test_ends.py", {"integration", "vm"}, "vm"),
        ("cluster/jobs/test_job_faults.py", set(), "alone"),
    ],
)
def test_the_marker_or_else_the_path_selects_the_tier(path, markers, tier):
    assert tiers.tier_of_test(path, markers) == tier


@pytest.mark.parametrize(("markers", "message"), [({"vm", "cluster"}, "several tiers"), ({"vm"}, "does not collect")])
def test_a_test_cannot_fall_between_tiers(markers, message):
    with pytest.raises(ValueError, match=message):
        tiers.tier_of_test("unit/test_errors.py", markers)


def test_the_paths_of_the_tiers_exist():
    paths = [path for tier in tiers.TIERS.values() for path in (*tier.paths, *tier.marked_in)]
    assert [path for path in paths if not (ROOT / "tests" / path).exists()] == []


def test_listed_cells_name_existing_functions():
    for path, patterns in CELLS.items():
        defined = re.findall(r"def (test_\w+)", (ROOT / "tests" / path).read_text())
        for pattern in patterns:
            assert fnmatch.filter(defined, pattern.partition("[")[0]), (path, pattern)


def test_a_pattern_selects_only_its_cells(monkeypatch):
    monkeypatch.setitem(CELLS, "test_a.py", ("test_*[vm-*]",))
    assert is_listed("tests/test_a.py::test_it[vm-1]")
    assert not is_listed("tests/test_a.py::test_it[process-1]")
    assert not is_listed("tests/test_b.py::test_it[vm-1]")


def test_ci_runs_every_tier_once():
    targets = re.findall(r"^step (\S+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    commands = subprocess.check_output(["make", "--dry-run", *targets], cwd=ROOT, text=True, env={"PATH": os.defpath})
    sessions = re.findall(r"^scripts/test ([a-z+ ]+)", commands, re.MULTILINE)
    assert sorted(re.findall(r"[a-z]+", " ".join(sessions))) == sorted(
        tiers.TIERS.keys() - {"deploy", "engines", "kvm", "soak"}
    )


def test_release_covers_the_tiers_of_ci():
    command = subprocess.check_output(["make", "-n", "test-release"], cwd=ROOT, text=True, env={"PATH": os.defpath})
    names = re.findall(r"[a-z]+", " ".join(re.findall(r"--cases (?:release|all) ([a-z+ ]+)", command)))
    assert sorted(names) == sorted(tiers.TIERS.keys() - {"check", "engines", "kvm", "soak"})


@pytest.mark.parametrize("failing", ["nothing", "check", "test"])
def test_ci_continues_after_a_failure(tmp_path, failing):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    targets = ["check", "site", "setup-host", "test", "test-slow"]
    (tmp_path / "Makefile").write_text(f"{' '.join(targets)}:\n\t[ $@ != {failing} ]\n")
    done = subprocess.run(
        ["bash", ".ci/run"], cwd=tmp_path, env={"PATH": os.defpath}, capture_output=True, text=True, check=False
    )
    results = dict(re.findall(r"^make (\S+): (\w+) in [\d.]+ min", done.stdout, re.MULTILINE))
    assert results == {name: "FAILED" if name == failing else "passed" for name in targets}
    assert done.returncode == (failing in targets)


@pytest.mark.parametrize(("chosen", "expected"), [({}, "[123]"), ({"THIRD": "2"}, "2"), ({"THIRD": "all"}, "all")])
def test_ci_names_the_third_that_it_runs(tmp_path, chosen, expected):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / "Makefile", tmp_path)
    environment = {"PATH": os.defpath, "MAKEFLAGS": "--dry-run", **chosen}
    output = subprocess.run(["bash", ".ci/run"], cwd=tmp_path, env=environment, capture_output=True, check=True).stdout
    [third] = set(re.findall(rf"`THIRD=({expected}) .ci/run`", output.decode()))
    assert re.findall(r"--third=(\w+)", output.decode()) == ([] if third == "all" else [third])


@pytest.mark.parametrize(
    ("row", "unchecked"),
    [
        ("`tests/test_a.py`", []),
        ("`tests/test_a.py::test_mixed`, `tests/test_a.py::test_slow`", []),
        ("`tests/test_a.py::test_slow`", ["tests/test_a.py::test_slow"]),
        ("`tests/test_b.py`", ["tests/test_b.py::TestB::test_slow"]),
    ],
)
def test_unchecked_guarantees(row, unchecked):
    is_release = {
        "tests/test_a.py::test_mixed[::1]": False,
        "tests/test_a.py::test_mixed[2]": True,
        "tests/test_a.py::test_slow": True,
        "tests/test_b.py::TestB::test_slow": True,
    }
    assert find_unchecked_guarantees(f"| A guarantee. | {row} |", is_release) == unchecked


@pytest.mark.integration
@pytest.mark.parametrize(
    ("promised", "options", "outcomes"),
    [
        ("quick", [], {"quick": "PASSED"}),
        ("quick", ["--cases=release"], {"slow": "PASSED"}),
        ("slow", [], {"quick": "PASSED", "slow": "FAILED"}),
    ],
)
def test_guarantees_stay_in_ci(tmp_path, promised, options, outcomes):
    tests = tmp_path / "tests"
    tests.mkdir()
    for name in ("__init__", "release", "tier_selection", "tiers"):
        shutil.copy(ROOT / f"tests/{name}.py", tests)
    (tests / "PROMISES.md").write_text(f"| A guarantee. | `tests/test_a.py::test_{promised}` |")
    (tests / "test_a.py").write_text("import pytest\ndef test_quick(): ...\n@pytest.mark.release\ndef test_slow(): ...")
    command = [sys.executable, "-m", "pytest", "-v", "-p", "tests.tier_selection", *options]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert dict(re.findall(r"::test_(\w+) ([A-Z]+)", done.stdout)) == outcomes


def test_a_tier_names_its_missing_packages_and_the_command_for_them(monkeypatch):
    monkeypatch.setattr(tiers.shutil, "which", lambda *_, **__: None)
    assert tiers.unmet_requirements("browser") == [
        "the Debian packages chromium: run `sudo make setup-host TIERS=browser`"
    ]
    assert tiers.unmet_requirements("default") == []


@pytest.mark.integration
@pytest.mark.parametrize(("ci", "exit_code"), [("", 0), ("true", 1)])
def test_a_skipped_test_fails_in_ci_only(tmp_path, ci, exit_code):
    (tmp_path / "test_skip.py").write_text("import pytest\ndef test_it(): pytest.skip('no reason')\n")
    (tmp_path / "conftest.py").write_text("from tests.tier_selection import pytest_runtest_makereport\n")
    environment = {**os.environ, "CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, capture_output=True, check=False
    )
    assert done.returncode == exit_code, done.stdout
