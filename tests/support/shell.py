"""Runs commands on a temporary data directory."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.integration.terminal_rig import PROGRAM
from tests.vm.leaser import CACHE as VM_CACHE
from tests.waiting import PATIENCE


def run(directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [PROGRAM, *words],
        cwd=directory,
        env=environment(directory),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )


def environment(directory: Path) -> dict[str, str]:
    own = {"BLIXARD_STORAGE__DATA_DIR": str(directory / "data"), "TERM": "dumb", "PS1": "$ "}
    return {**os.environ, **own, "BLIXARD_VM__DIRECTORY": str(VM_CACHE), "BLIXARD_VM__DEFAULT_MEMORY": "256MiB"}
