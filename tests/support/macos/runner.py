"""Runs commands and tests on the strict imitation of macOS."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.processes import ROOT

IMITATE = (sys.executable, str(Path(__file__).with_name("imitate.py")))
WITHOUT_APPLES_CALLS = {"PYTHONPATH": str(Path(__file__).parent)}
"""The environment of ``sitecustomize.py``, a simpler imitation on which Apple's own calls fail."""


def run_tests(*arguments):
    """Run pytest, and fail with its report unless it passes. Tests that need Linux may be skipped, even in CI."""
    environment = {name: value for name, value in os.environ.items() if name != "CI" and not name.startswith("PYTEST_")}
    command = [*IMITATE, sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr
    assert " passed" in done.stdout.splitlines()[-1]
