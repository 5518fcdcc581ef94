"""``make release-check`` continues after a failure, and repeats only what is not done."""

import re
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import tiers
from tests.waiting import until

ROOT = Path(__file__).parents[2]
script = SimpleNamespace(**runpy.run_path(str(ROOT / "scripts/release-check")))


class Release:
    """Has three steps, which record their calls and raise what ``errors`` holds for them."""

    def __init__(self, directory):
        self.directory = directory
        self.errors = {}
        self.calls = []

    def at(self, commit):
        names = ("first", "second", "packages")
        steps = {name: script.Step(self._make_check(name), builds=name == "packages") for name in names}
        return script.Checklist(steps, self.directory, commit)

    def proceed(self, commit):
        self.calls = []
        checklist = self.at(commit)
        checklist.run(checklist.list_remaining())
        return self.calls

    def _make_check(self, name):
        def check(log):
            self.calls.append(name)
            if name in self.errors:
                log.writelines(f"FAILED tests/test_a.py::test_{number}\n" for number in [*range(22), 0])
                raise self.errors[name]

        return check


@pytest.fixture
def release(tmp_path):
    return Release(tmp_path / "1.0")


@pytest.mark.parametrize("error", [subprocess.CalledProcessError(1, "pytest"), FileNotFoundError("make")])
def test_only_a_failed_step_is_repeated(release, error):
    release.errors["first"] = error
    assert release.proceed("a") == ["first", "second", "packages"]
    report = release.at("a").report()
    assert re.findall(r"^(\w+): (\w+) in [\d.]+ min at a$", report, re.MULTILINE) == [
        ("first", "FAILED"),
        ("second", "passed"),
        ("packages", "passed"),
    ]
    assert "    FAILED tests/test_a.py::test_19\n    and 2 more\n" in report
    assert report.endswith("Remaining: first")
    release.errors.clear()
    assert release.proceed("a") == ["first"]
    assert release.proceed("a") == []
    assert release.at("a").report().endswith("All steps are done.")


def test_late_fix_repeats_only_the_build(release):
    release.proceed("a")
    assert "git diff" not in release.at("a").report()
    assert release.proceed("b") == ["packages"]
    assert "git diff --stat a b" in release.at("b").report()


def test_interrupted_step_loses_its_result(release):
    release.proceed("a")
    release.errors["second"] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        release.at("a").run(["second"])
    assert release.at("a").list_remaining() == ["second"]


def test_accepted_failure_stays_in_the_report(release):
    release.errors["first"] = OSError()
    release.proceed("a")
    release.at("a").accept("first", "it relies on internals")
    assert release.proceed("a") == []
    assert re.search(r"first: FAILED .*; accepted: it relies on internals", release.at("a").report())
    release.at("a").run(["first"])
    assert release.at("a").list_remaining() == ["first"]


def test_only_a_failure_can_be_accepted(release):
    release.at("a").run(["first"])
    for name in ("first", "second"):
        with pytest.raises(SystemExit, match="has not failed"):
            release.at("a").accept(name, "no time")


def test_failed_build_cannot_be_accepted(release):
    release.errors["packages"] = OSError()
    release.proceed("a")
    with pytest.raises(SystemExit, match="must pass"):
        release.at("a").accept("packages", "no time")


@pytest.fixture
def checkout(tmp_path):
    """Return a function that starts the script's steps in a repository whose ``.ci/run`` has the given commands."""

    def start(commands, *steps, prefix=()):
        files = {
            ".ci/run": f"#!/bin/sh\n{commands}\n",
            ".gitignore": "build\n__pycache__\n",
            "pyproject.toml": 'project.version = "1.0"',
            "scripts/release-check": (ROOT / "scripts/release-check").read_text(),
        }
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        (tmp_path / ".ci/run").chmod(0o755)
        commit = "git init -q && git add . && git -c user.name=test -c user.email=test@localhost commit -qm test"
        subprocess.run(["sh", "-c", commit], cwd=tmp_path, check=True)
        command = [*prefix, sys.executable, "scripts/release-check", *steps]
        return subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    return start


def test_failed_target_is_listed(checkout):
    output, _ = checkout("echo 'make check: FAILED in 1.0 min'; exit 1", "ci").communicate()
    assert "    make check: FAILED in 1.0 min\n" in output


def test_changed_checkout_is_not_built(checkout):
    output, _ = checkout("echo >> pyproject.toml", "ci", "packages").communicate()
    assert "The checkout differs" in output
    assert "packages" not in output


def test_hangup_under_nohup_is_ignored(checkout):
    output, _ = checkout("kill -HUP $PPID", "ci", prefix=["nohup"]).communicate()
    assert "ci: passed" in output


STALLS_IN_POPEN = """
import runpy, signal, subprocess, sys, time
start = subprocess.Popen.__init__
def stall(process, command, **options):
    start(process, command, **options)
    while command[0] != "git" and not signal.sigpending():
        time.sleep(0.01)
subprocess.Popen.__init__ = stall
del sys.argv[:2]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.parametrize(
    "prefix",
    [(), ("sh", "-c", 'trap "" INT; exec "$@"', "sh"), (sys.executable, "-c", STALLS_IN_POPEN)],
    ids=["foreground", "background", "while the step starts"],
)
def test_termination_ends_the_step(checkout, tmp_path, prefix):
    step = "trap 'touch ended; exit' INT; touch started; for _ in $(seq 600); do sleep 0.1; done"
    process = checkout(step, "ci", prefix=prefix)
    until((tmp_path / "started").exists)
    process.terminate()
    process.communicate()
    assert process.returncode == 130
    assert (tmp_path / "ended").exists()


def test_steps_get_no_arguments_from_make(tmp_path, monkeypatch):
    monkeypatch.setenv("ARGS", "ci")
    monkeypatch.setenv("MAKEFLAGS", "-- ARGS=ci")
    monkeypatch.delenv("CI", raising=False)
    (tmp_path / "Makefile").write_text("test:\n\t@echo [$(ARGS)] $(CI)\n")
    with (tmp_path / "log").open("w") as log:
        script.run(log, "make", "-C", str(tmp_path), "test")
    assert "[] true" in (tmp_path / "log").read_text().splitlines()


def test_sessions_cover_the_tiers_of_ci():
    names = "+".join(script.SESSIONS).split("+")
    assert sorted(names) == sorted(tiers.TIERS.keys() - {"deploy", "engines", "kvm", "soak"})
