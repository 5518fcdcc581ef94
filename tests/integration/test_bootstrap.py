"""``scripts/venv`` refuses an altered installer and an unusable interpreter."""

import hashlib
import os
import re
import shutil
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
    assert "PYTHON=false is not Python 3.15 or newer" in done.stderr


def test_setup_needs_no_gnu_tools(tmp_path):
    for name in ("bash", "cat", "cut", "dirname", "grep", "mkdir", "paste", "tr"):
        (tmp_path / name).symlink_to(shutil.which(name))
    digest = hashlib.sha256((SCRIPTS / "installers.txt").read_bytes()).hexdigest()
    (tmp_path / "venv-uv").mkdir()
    (tmp_path / "venv-uv/installed").write_text(f"{digest}  -\n")
    done = run_venv("uv", tmp_path, PYTHON=sys.executable, PATH=str(tmp_path))
    assert (done.stdout, done.stderr) == (f"{tmp_path}/venv-uv\n", "")


def test_the_pinned_pip_reads_its_configuration(tmp_path):
    """``scripts/uv`` would otherwise ignore the user's index."""
    (config := tmp_path / "pip.conf").write_text("[global]\nindex-url = http://127.0.0.1/simple\n")
    tools = subprocess.check_output([SCRIPTS / "venv", "uv"], text=True).strip()
    command = [f"{tools}/bin/pip", "config", "get", "global.index-url"]
    assert subprocess.check_output(command, env={"PIP_CONFIG_FILE": config}, text=True) == "http://127.0.0.1/simple\n"
