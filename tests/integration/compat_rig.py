"""Runs the checks of `tests/compat/` as its README does."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

NEWEST = "28c0cfa2"
"""CI opens all archives of this release, and only the data directory of older ones."""
COMPAT = Path(__file__).parents[1] / "compat"


def check(script: str, *words: str) -> None:
    """Fail with all that the check has printed, unless it finds nothing wrong."""
    done = subprocess.run(
        [sys.executable, COMPAT / script, *words], cwd=COMPAT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-5_000:]
