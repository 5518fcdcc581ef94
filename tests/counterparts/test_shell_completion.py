"""The Tab key in real shells, with the scripts that this version and the previous release install."""

import contextlib
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import previous_release

PROGRAM = Path(sys.executable).with_name("blixard")
JOB_NAME = r"""it's: "a" \$(touch evaluated) [/b]"""


def type_lines(shell, lines):
    """Type lines into an interactive shell, and print its screen for the report of a failure."""
    controller, terminal = pty.openpty()
    process = subprocess.Popen(["setsid", "--ctty", shell, "-i"], stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)
    with process, os.fdopen(controller, "r+b", buffering=0) as screen:
        screen.write("\n".join([*lines, "exit\n"]).encode())
        with contextlib.suppress(OSError):  # Reading fails once the shell has exited.
            while data := screen.read(4096):
                print(data.decode(errors="replace"), end="")


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
@pytest.mark.parametrize("version", ["current", pytest.param("previous", marks=pytest.mark.release)])
def test_tab_completes_job_ids_and_files(tmp_path, monkeypatch, shell, version):
    installer = PROGRAM if version == "current" else previous_release.blixard()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("TERM", "vt100")
    monkeypatch.setenv("PATH", str(PROGRAM.parent), prepend=os.pathsep)
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "data"))
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "ZDOTDIR"):
        monkeypatch.delenv(name, raising=False)
    # Without this directory, fish starts to index the manual pages in the background.
    Path(".local/share/fish/generated_completions").mkdir(parents=True)
    Path("script.py").touch()
    subprocess.run([PROGRAM, "submit", "--id", "nightly-1", "--name", JOB_NAME, "--", "true"], check=True)
    subprocess.run([shell, "-c", f"{installer} --install-completion && true"], check=True)

    # After Tab, Ctrl-A moves to the start of the line, which is then recorded instead of run.
    lines = [f"blixard {words}\t\x01echo >>completed " for words in ("logs nigh", "run scr", "jobs --state=fa")]
    type_lines(shell, lines)
    assert Path("completed").read_text().splitlines() == [
        "blixard logs nightly-1",
        "blixard run script.py",
        "blixard jobs --state=failed",
    ]
    assert not Path("evaluated").exists()
