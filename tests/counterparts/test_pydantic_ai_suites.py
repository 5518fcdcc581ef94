"""Pydantic AI's own test suites, and the cases that need its optional packages. Each runs in a pytest of its own."""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.counterparts.install import install
from tests.support.e2b_port import port

__all__ = ["port"]

PROGRAMS = Path(__file__).with_name("pydantic_ai_programs")
LINGERING = "test_background_child_does_not_hold_up_completed_command"
"""It takes the 30 seconds for which a command waits for its background processes."""
CANCELLING = "test_cancellation_stops_foreground_work"
"""On a busy host, E2B's client can be cancelled within a request, and then leaves an exception that fails the test."""
INAPPLICABLE = "test_native_realpath_keeps_the_working_dir_and_missing_names"
"""It is skipped, because the backend has no such method."""


@pytest.fixture
def run_suite(tmp_path):
    def run(name, selection="", **variables):
        """Return the number of tests that passed, and the names of those that failed or were skipped."""
        installed = install("pydantic_ai_suites")
        environment = {
            **os.environ,
            "PATH": f"{os.environ['PATH']}:{installed / 'bin'}",
            "PYTHONPATH": str(next(installed.glob("lib/*/site-packages"))),
            **variables,
        }
        report = tmp_path / "report.xml"
        options = ("-c", os.devnull, f"--rootdir={tmp_path}", f"--basetemp={tmp_path / 'tmp'}", f"--junitxml={report}")
        plugins = ("--disable-plugin-autoload", "-p", "anyio")
        command = [sys.executable, "-m", "pytest", *options, *plugins, "-ra", "-k", selection, PROGRAMS / name]
        subprocess.run(command, env=environment, cwd=tmp_path, check=False)
        cases = list(ET.parse(report).iter("testcase"))
        others = {case.get("name"): case[0].tag for case in cases if len(case)}
        return len(cases) - len(others), others

    return run


@pytest.fixture
def e2b_variables(port):
    url = str(port.http.base_url).rstrip("/")
    return {"E2B_API_URL": url, "E2B_SANDBOX_URL": url, "E2B_API_KEY": port.key()["X-API-KEY"]}


@pytest.mark.timeout(600)
def test_durable_suite(run_suite):
    """It has 54 tests, which run on ordinary jobs and on workflows."""
    assert run_suite("durable_suite.py") == (2 * 54, {})


def test_providers(run_suite):
    assert run_suite("provider_cases.py") == (9, {})


@pytest.mark.timeout(600)
def test_workspace_suite(run_suite, e2b_variables):
    # A file without permissions can be replaced here. E2B fails that test too, since its daemon runs as root.
    expected = {"test_permission_denied_uses_builtin_error": "failure"}
    selection = f"not ({LINGERING} or {CANCELLING} or {INAPPLICABLE})"
    assert run_suite("workspace_suite.py", selection, **e2b_variables) == (44, expected)


@pytest.mark.release
def test_workspace_suite_with_timing(run_suite, e2b_variables):
    assert run_suite("workspace_suite.py", f"{LINGERING} or {CANCELLING}", **e2b_variables) == (2, {})
