"""``scripts/venv`` refuses an altered installer and an unusable interpreter."""

import os
import re
import subprocess
import sys
from pathlib import Path

SCRIPTS = Path(__file__).parents[2] / "scripts"


def run_venv(kind, cache, **variables):
    environment = {"PATH": os.defpath, "HOME": str(cache), "BLIXARD_CACHE": str(cache), **variables}
    return subprocess.run([SCRIPTS / "venv", kind], env=environment, capture_output=True, text=True, check=False)


def test_altered_installers_are_refused(tmp_path):
    for name, version in re.findall(r"^(\w+)==(\S+)", (SCRIPTS / "installers.txt").read_text(), re.MULTILINE):
        (tmp_path / f"{name}-{version}-py3-none-any.whl").write_bytes(b"altered")
    done = run_venv("uv", tmp_path, PYTHON=sys.executable, PIP_NO_INDEX="1", PIP_FIND_LINKS=str(tmp_path))
    assert done.returncode == 1
    assert "DO NOT MATCH THE HASHES" in done.stderr
    assert not (tmp_path / "venv-uv/installed").exists()


def test_a_selected_python_is_not_replaced(tmp_path):
    done = run_venv("demo", tmp_path, PYTHON="false")
    assert done.returncode == 1
    assert "PYTHON=false is not Python 3.11 or newer" in done.stderr
