"""A variable that lacks its section is refused, instead of leaving the default in place."""

import subprocess
import sys

import pytest

from tests.integration.terminal_rig import PROGRAM
from tests.support.shell import environment

ERROR = "BLIXARD_DATA_DIR: there is no such setting; use BLIXARD_STORAGE__DATA_DIR"
SCRIPT = "import blixard\nwith blixard.Client() as client: client.jobs()"


@pytest.mark.parametrize(
    "command",
    [[PROGRAM, "jobs", "--json"], [PROGRAM, "config", "show"], [PROGRAM, "verify"], [sys.executable, "-c", SCRIPT]],
    ids=["jobs", "config", "verify", "python"],
)
def test_a_program_is_refused(tmp_path, command):
    env = environment(tmp_path) | {"BLIXARD_DATA_DIR": str(tmp_path / "other")}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert ERROR in done.stdout + done.stderr
    assert not list(tmp_path.rglob("*.db"))
