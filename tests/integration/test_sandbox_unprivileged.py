"""The same walls for the jobs of a worker that is not root: user namespaces alone, no cgroups."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.integration.ordinary_user import CHECKOUT
from tests.integration.own_network import own_network
from tests.support.escapes import ATTEMPTS, FORMS, facts, root
from tests.support.host import UID, run_as_ordinary_user, words_for_user

__all__ = ["facts", "own_network", "root"]


def run_as_user(root: Path, facts: dict[str, object]) -> dict[str, object]:
    """Run the program as an ordinary user: as ourselves if we are one, else as one that does not exist."""
    program = ["-m", "tests.integration.unprivileged_program", str(root), json.dumps(facts)]
    if os.geteuid() == 0:
        for path in (root, *root.rglob("*")):
            os.chown(path, UID, UID)
    done = subprocess.run(words_for_user(*program), capture_output=True, cwd=CHECKOUT, timeout=280, check=False)
    assert done.returncode == 0, done.stderr.decode()[-3000:]
    said: dict[str, object] = json.loads(done.stdout)
    return said


def test_a_worker_that_is_not_root_holds_its_jobs_as_well(root: Path, facts: dict[str, object]) -> None:
    said = run_as_user(root, facts)
    assert said["uid"] != 0
    for name, form in ATTEMPTS:
        assert said[f"{form}: {name}"] == "held", (form, name)
    for form in FORMS:
        assert said[f"{form}: who"] == ["1000 1000", "completed"]
        assert said[f"{form}: grant"] == ["made", "completed"]
    assert said["script: memory"] == ["", "MemoryLimit"]
    assert said["command: memory"] == ["", "ExitCode"], "a command's MemoryError is its own affair"
    assert said["left"] == []
    if os.geteuid() == 0:
        assert any("pids cgroup" in str(note) for note in json.loads(json.dumps(said["notes"]))), said["notes"]


@pytest.mark.parametrize(
    "name", ["test_sandbox_bytecode.py", pytest.param("test_sandbox_libraries.py", marks=pytest.mark.release)]
)
def test_what_jobs_share_is_shared_by_those_of_an_ordinary_user(name: str) -> None:
    tests = words_for_user("-m", "pytest", "-q", "-p", "no:cacheprovider", f"{CHECKOUT}/tests/integration/{name}")
    done = subprocess.run(tests, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:]


@pytest.mark.parametrize("deployment", ["embedded", pytest.param("worker", marks=pytest.mark.release)])
def test_persistent_sandboxes(deployment):
    run_as_ordinary_user(f"{CHECKOUT}/tests/conformance/sandboxes/test_sandboxes.py", "-k", f"[{deployment}]")


def test_private_directories():
    path = f"{CHECKOUT}/tests/conformance/backends/test_private_disk.py"
    run_as_ordinary_user(path, "-k", "sandbox-script or sandbox-command")


MEMORY = """
import sys
from blixard import Client, Sandbox, open_client
with Client(lambda: open_client(data_dir=sys.argv[1])) as client:
    with Sandbox.create(client=client, memory_mb=128) as box:
        for path, seconds in ("/work/large", 2), ("/tmp/large", 60):
            program = f"import time; held = b'x' * (100 << 20); time.sleep({seconds})"
            done = box.commands.run(f'head -c 60M /dev/zero > {path}; python -c "{program}"', check=False)
            print(done.exit_code, "memory limit" in done.stderr)
        done = box.commands.run("head -c 200M /dev/zero > /tmp/large", check=False)
        print("No space left" in done.stderr, box.commands.run("sleep 1; echo $(ls /tmp/large)").stdout.strip())
"""


def test_only_private_files_count_as_memory():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        if os.geteuid() == 0:
            os.chown(directory, UID, UID)
        command = words_for_user("-c", MEMORY, directory)
        done = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["0 False", "137 True", "True /tmp/large"], done.stderr
