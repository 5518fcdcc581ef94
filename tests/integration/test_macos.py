"""The client on an imitation of macOS. tests/counterparts/deploy runs the same program with Windows Python."""

import os
import subprocess
import sys

from tests.integration.serve_rig import running
from tests.support.processes import ROOT, stop


def test_client_tasks(tmp_path):
    create = ["--data-dir", tmp_path / "data", "token", "create", "mac", "--scope", "admin"]
    token = subprocess.check_output([sys.executable, "-m", "blixard", *create], text=True).strip()
    (tmp_path / "client").mkdir()
    with running(tmp_path / "data", worker=True) as server:
        variables = {"BLIXARD_SERVER": server.url, "BLIXARD_TOKEN": token, "PYTHONPATH": f"{ROOT}/tests/support/macos"}
        command = [sys.executable, ROOT / "tests/support/client_program.py"]
        output = subprocess.check_output(command, cwd=tmp_path / "client", env=os.environ | variables, text=True)
        stop(server.process)
    assert output == "passed on darwin\n"
