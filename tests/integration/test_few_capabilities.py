"""Jobs of a root worker that lacks some capabilities, as in a container, have sandboxes all the same."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import wasmtime

from tests.release import cells

OF_CONTAINERS = (
    "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_bind_service,+net_raw,+sys_chroot,"
    "+mknod,+audit_write,+setfcap"
)
"""What container engines leave to root unless they are told otherwise."""
JOBS = {
    "function": ("who.py:who",),
    "script": ("who.py",),
    "command": ("--", "sh", "-c", "id -u"),
}


def run(left: str, directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run the command line; a worker of root has these capabilities of its own at most."""
    fewer = ["setpriv", f"--bounding-set={left}", "--inh-caps=-all"] if os.geteuid() == 0 else []
    return subprocess.run(
        [*fewer, sys.executable, "-m", "blixard", *words],
        capture_output=True,
        text=True,
        cwd=directory,
        env=os.environ | {"BLIXARD_STORAGE__DATA_DIR": str(directory / "data")},
        check=False,
    )


@pytest.mark.parametrize("left", [OF_CONTAINERS, "-sys_chroot", "-net_admin"])
@pytest.mark.parametrize("kind", cells(JOBS, ci=["function"]))
def test_a_job_is_an_ordinary_user_in_a_sandbox(left: str, kind: str, tmp_path: Path) -> None:
    (tmp_path / "who.py").write_text(
        "import os\ndef who(): return os.getuid()\nif __name__ == '__main__': print(who())"
    )
    done = run(left, tmp_path, "run", *JOBS[kind])
    assert (done.returncode, done.stdout.strip()) == (0, "1000"), done.stderr


@pytest.mark.parametrize("left", [OF_CONTAINERS, "-sys_chroot"])
def test_a_module_has_a_sandbox(left: str, tmp_path: Path) -> None:
    (tmp_path / "empty.wasm").write_bytes(
        wasmtime.wat2wasm('(module (memory (export "memory") 1) (func (export "_start")))')
    )
    done = run(left, tmp_path, "run", "empty.wasm")
    assert done.returncode == 0, done.stderr


def test_doctor_tries_what_the_settings_only_promise(tmp_path: Path) -> None:
    """A sandbox reads the same settings as its host, and its system call filter refuses user namespaces."""
    (tmp_path / "look.py").write_text(
        "from blixard.cli.main import run_command_line\nrun_command_line(['doctor', '--json'])"
    )
    said = [run("-net_raw", tmp_path, *words).stdout for words in (("doctor", "--json"), ("run", "look.py"))]
    outside, inside = ({row["check"]: row for row in json.loads(text)}["user namespaces"] for text in said)
    assert (outside["status"], inside["status"]) == ("ok", "missing")
    assert "creation failed: Operation not permitted" in inside["found"]


def test_the_first_job_in_a_container_without_sandboxes_says_what_works_there(tmp_path: Path) -> None:
    (tmp_path / "first.py").write_text(
        "from blixard.cli.main import run_command_line\n"
        "run_command_line(['--data-dir', 'data', 'run', '--', 'true'])\n"
        "run_command_line(['--data-dir', 'data', 'run', '--isolation', 'minimal', '--', 'echo', 'it works'])"
    )
    done = run("-net_raw", tmp_path, "run", "first.py")
    assert "use minimal isolation, which does not require a sandbox" in done.stderr
    assert done.stdout == "it works\n", done.stderr


def test_root_that_can_become_nobody_else_is_told_what_to_do(tmp_path: Path) -> None:
    done = run("-all", tmp_path, "doctor")
    assert ("docker run --user" in done.stdout) == (os.geteuid() == 0), done.stdout
