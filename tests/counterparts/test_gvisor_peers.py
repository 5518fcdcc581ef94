"""Who needs a token on gVisor, which has its own /proc. Inside gVisor, this file is the program."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.counterparts.install import install
from tests.integration.serve_rig import running
from tests.support.processes import ROOT


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="gVisor needs root")
def test_another_user_is_refused(tmp_path):
    runsc = install("gvisor") / "usr/bin/runsc"
    gvisor = ["unshare", "--net", runsc, "--root", tmp_path, "--network=none", "--ignore-cgroups", "do"]
    program = [sys.executable, "-m", "tests.counterparts.test_gvisor_peers"]
    statuses = subprocess.check_output([*gvisor, *program], cwd=ROOT, input="", text=True).split()
    assert statuses == ["401", "200", "401", "000"]  # The other user cannot connect to the socket.


def print_statuses():
    with tempfile.TemporaryDirectory() as name, running(Path(name)) as server:
        Path(name).chmod(0o755)
        curl = ["curl", "-s", "--noproxy", "*", "-o", os.devnull, "-w", "%{http_code} ", f"{server.url}/api/v1/jobs"]
        for user in (0, 1234):
            for route in ([], ["--unix-socket", server.socket]):
                subprocess.run([*curl, *route], user=user, check=False)


if __name__ == "__main__":
    print_statuses()
