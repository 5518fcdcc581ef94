"""Runs the host's programs, also as an ordinary user."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from tests.integration.ordinary_user import CHECKOUT

UID = 12345


def needs(program):
    return pytest.mark.skipif(shutil.which(program, path=os.defpath) is None, reason=f"{program} is not installed")


def run_as_ordinary_user(*arguments):
    tests = words_for_user("-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments)
    done = subprocess.run(tests, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:]


def words_for_user(*program: str) -> list[str]:
    user = ["-m", "tests.integration.ordinary_user", str(UID)] if os.geteuid() == 0 else []
    return [sys.executable, *user, *program]
