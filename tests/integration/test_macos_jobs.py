"""Jobs on the imitation of macOS. tests/linux_only.py lists the tests that its suites leave out."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.macos.runner import IMITATE, run_tests
from tests.support.processes import ROOT, run

SUITES = {
    "backends": ("conformance/backends", "process- or [app"),
    "processes": ("unit/execution/backends/test_process.py", ""),
    "apps": ("integration/test_installed_apps.py", ""),
    "app-backend": ("integration/test_app_backend.py", ""),
    "app-logs": ("integration/test_app_logs.py", ""),
    "app-threads": ("integration/test_app_threads.py", ""),
    "steps": ("integration/test_steps.py", ""),
    "workflows": ("integration/test_workflow_cases.py", "minimal"),
    "workflow-kills": ("faults/test_workflow_kills.py", ""),
}
"""The path of each suite, and an expression that selects its cases."""


async def test_embedded_jobs(tmp_path):
    program = shutil.copy(Path(__file__).with_name("macos_jobs.py"), tmp_path)
    environment = os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data")}

    code, _, errors = await run([*IMITATE, sys.executable, program], cwd=tmp_path, env=environment)

    assert code == 0, errors


@pytest.mark.release
async def test_streamed_input(tmp_path):
    script = '(echo a; seq 100000) | "$0" -m blixard run --isolation minimal -- wc -l'
    environment = os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data")}

    _, output, errors = await run([*IMITATE, "sh", "-c", script, sys.executable], cwd=tmp_path, env=environment)

    assert output.strip() == "100001", errors


@pytest.mark.release
def test_demo(tmp_path):
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    environment = os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(tmp_path), "PATH": path}

    done = subprocess.run([*IMITATE, "scripts/demo"], cwd=ROOT, env=environment, capture_output=True, check=False)

    assert done.returncode == 0, done.stderr
    assert b"WITHOUT a sandbox" in done.stderr
    assert b"The WebAssembly job was skipped" in done.stdout


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("path", "selection"), SUITES.values(), ids=SUITES)
def test_suite(path, selection):
    run_tests(f"tests/{path}", "--tier", "all", "--cases", "all", "-k", selection)
