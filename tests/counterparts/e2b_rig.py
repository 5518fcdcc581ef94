"""Runs programs with E2B's own clients."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support.e2b_port import E2bPort

ROOT = Path(__file__).parents[2]
PROGRAMS = ROOT / "tests/counterparts/e2b_clients"


def run(port: E2bPort, words: list[Path | str]) -> list[str]:
    """Run a program with the variables that a user sets, and return what it says."""
    url = str(port.http.base_url).rstrip("/")
    own = {"E2B_API_URL": url, "E2B_SANDBOX_URL": url, "E2B_API_KEY": port.key()["X-API-KEY"]}
    done = subprocess.run(words, env={**os.environ, **own}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()
