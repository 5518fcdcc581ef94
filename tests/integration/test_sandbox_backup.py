"""A local sandbox from a backup to its next command."""

import json
import os
import shutil
import subprocess

import pytest

from tests.integration.sandbox_rig import hosts
from tests.integration.serve_rig import running
from tests.integration.terminal_rig import PROGRAM
from tests.waiting import until

pytestmark = pytest.mark.sandboxed

PROJECT = """
echo $TOKEN > ~/token; echo text > file; ln file hard; ln -s file soft; ln -s /etc/passwd outside; mkfifo pipe
truncate -s 100M sparse; echo end >> sparse; mkdir closed; echo inner > closed/file; chmod 0 closed/file closed
chmod 750 file
"""
DESCRIBE = "stat -c '%N %A %h %u %s %b %Y' file hard soft outside pipe sparse; stat -c %A closed; sha256sum ~/token"


@pytest.fixture
def run(tmp_path):
    def run(directory, *arguments, code=0, **variables):
        environment = os.environ | {"BLIXARD_SANDBOX__LINGER": "0"} | variables
        command = [PROGRAM, "--data-dir", tmp_path / directory, *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, input="hidden-value", capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stderr
        return done

    yield run
    until(lambda: not any(map(hosts, tmp_path.iterdir())), "the hosts have exited")


def test_a_sandbox_with_a_secret_is_restored(run, tmp_path):
    with running(tmp_path / "data"):
        run("data", "secret", "set", "TOKEN")
        run("data", "sandbox", "create", "thesis", "--secret", "TOKEN")
        before = run("data", "sandbox", "exec", "thesis", "--", "sh", "-c", PROJECT + DESCRIBE).stdout
        assert "1 sandbox" in run("data", "backup", "monday").stdout
        assert json.loads(run("data", "sandbox", "show", "thesis", "--json").stdout)["state"] == "running"
    wrong_key = run("data", "backup", "tuesday", code=1, BLIXARD_SECRETS__KEY="A" * 43 + "=")
    assert "lacks the server's encryption key" in wrong_key.stderr

    assert "sandboxes (1)" in run("new", "restore", "monday").stderr
    failed = run("new", "sandbox", "resume", "thesis", code=2)
    assert "key" in failed.stderr
    shutil.copy2(tmp_path / "data/secret.key", tmp_path / "new")
    assert run("new", "sandbox", "exec", "thesis", "--", "sh", "-c", DESCRIBE).stdout == before
    read = "chmod u+rx closed closed/file; cat closed/file; echo later > file"
    assert run("new", "sandbox", "exec", "thesis", "--", "sh", "-c", read).stdout == "inner\n"

    until(lambda: not hosts(tmp_path / "new"), "the host has exited")
    assert run("new", "sandbox", "exec", "thesis", "--", "cat", "file").stdout == "later\n"
    shutil.rmtree(tmp_path / "new/blobs")
    run("new", "verify")  # The unpacked sandbox no longer needs them.


def test_a_restored_sandbox_can_move_to_workers(run, tmp_path):
    run("data", "sandbox", "create", "thesis")
    run("data", "backup", "monday")
    run("new", "restore", "monday")
    with running(tmp_path / "new", others={"sandbox": {"local": False}}):
        until(
            lambda: json.loads(run("new", "sandbox", "show", "thesis", "--json").stdout).get("checkpoint_at"), "moved"
        )
