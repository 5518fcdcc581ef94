"""The README's first steps on other hosts, and jobs on Debian 13's gVisor."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.counterparts.install import install
from tests.support.environments import ROOT, output, pip_install
from tests.support.host import UID, words_for_user
from tests.support.manual import blocks
from tests.support.package_index import index

__all__ = ["index"]
SECONDS = 600
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(2 * SECONDS),
    pytest.mark.skipif(os.geteuid() != 0, reason="creating the hosts needs root"),
]

HERE = Path(__file__).parent
EXEC = ("-c", "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])")
USER = words_for_user(*EXEC)
NO_SANDBOX = ["install", "minimal"]


def deny(call):
    return [sys.executable, "-m", "tests.support.restricted", call, *EXEC]


def after(script):
    return ["sh", "-ec", f'{script}; exec "$@"', "sh"]


HOSTS = {
    "user": (USER, {}, []),
    "root with umask 077": (after("umask 077"), {"LC_ALL": "C"}, []),
    "proxy": (USER, {"HTTP_PROXY": "http://127.0.0.1:1", "NO_PROXY": "localhost"}, []),
    "read-only home": (USER, {"HOME": "/usr"}, ["directory"]),
    "long home": (USER, {"HOME": "{home}/Zoë's files " + "x" * 130}, []),
    "no namespaces": (deny("unshare"), {}, NO_SANDBOX),
    "no mounts": ([*USER, *deny("mount")], {}, NO_SANDBOX),
    "masked proc": ([*after("mount --bind /dev/null /proc/keys"), *USER], {}, NO_SANDBOX),
}
"""The command that enters each host, its variables, and the instructions that a newcomer must follow there."""


@pytest.fixture(scope="module")
def venv():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        output(sys.executable, ROOT / "scripts/dist", "--without-store", "--into", directory)
        output(sys.executable, "-m", "venv", "--without-pip", directory / "venv")
        pip_install(directory / "venv", *directory.glob("*.whl"))
        os.chown(next(directory.glob("venv/lib/*/site-packages")), UID, UID)
        yield directory / "venv"


@pytest.fixture
def home(index, tmp_path):
    with tempfile.TemporaryDirectory() as name:
        project = Path(name, "project")
        project.mkdir()
        for language, file, body in blocks(ROOT / "README.md"):
            if language == "python" and file:
                (project / file).write_text(body)
        for program in (HERE / "first_steps.py", HERE / "gvisor_jobs.py", ROOT / "tests/waiting.py"):
            shutil.copy(program, name)
        shutil.copy(next(tmp_path.rglob("greeting-*.whl")), project / "greeting.whl")
        for directory in (project.parent, project):
            directory.chmod(0o755)
            os.chown(directory, UID, UID)
        yield project.parent


@pytest.fixture
def run_on(venv, home, index):
    def run(host, program, **variables):
        url = index.replace("127.0.0.1", "localhost")
        variables = {"HOME": "{home}", "PATH": f"{venv}/bin:{os.defpath}", "BLIXARD_IMAGES__INDEX": url, **variables}
        assignments = [f"{name}={value.format(home=home)}" for name, value in variables.items()]
        private = ["unshare", "--pid", "--kill-child", "--mount-proc"]  # No process or mount outlasts the test.
        command = [*private, *host, "env", "-i", "-C", home / "project", *assignments, "python", home / program]
        done = subprocess.run(command, cwd=ROOT, input="", capture_output=True, text=True, timeout=SECONDS, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.fixture
def gvisor(tmp_path):
    """The command that enters gVisor, which gets this host's files under an overlay and no network."""
    runsc = install("gvisor") / "usr/bin/runsc"
    return ["unshare", "--net", runsc, "--root", tmp_path, "--network=none", "--ignore-cgroups", "do"]


@pytest.mark.parametrize("name", HOSTS)
def test_first_steps(name, run_on):
    host, variables, instructions = HOSTS[name]
    assert json.loads(run_on(host, "first_steps.py", **variables)) == instructions


@pytest.mark.parametrize("command", ["blixard run -- pwd", "blixard doctor"])
def test_missing_proc_is_explained(command, home, run_on):
    (home / "step.py").write_text(f"import os; os.system('{command} 2>&1')")
    said = run_on(after("mount -t tmpfs none /proc"), "step.py")
    assert "mount -t proc proc /proc" in said
    assert "Traceback" not in said


def test_first_steps_on_gvisor(gvisor, run_on):
    assert json.loads(run_on(gvisor, "first_steps.py")) == NO_SANDBOX


def test_jobs_on_gvisor(gvisor, run_on):
    assert run_on(gvisor, "gvisor_jobs.py") == "done\n"
