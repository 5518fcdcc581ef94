"""What a person sees when files of a data directory are damaged or lost: all that is whole, and what is not, by
name."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.terminal import Terminal

WATCHED = """
import os, sys, traceback
from blixard.cli.main import run_command_line

def refuse(event, arguments):
    if event == "open" and isinstance(arguments[0], (str, os.PathLike)) and (
        os.fspath(arguments[0]).endswith("/data/blixard.db")
    ):
        # presence.py closes it last.
        if not any(frame.name == "acquire" for frame in traceback.extract_stack()):
            os.write(2, b"opened by hand")
            os._exit(99)

sys.addaudithook(refuse)
for command in sys.argv[1:]:
    if code := run_command_line(command.split()):
        sys.exit(f"{command}: {code}")
"""
"""Runs commands in a process that ends when Python opens the database: closing it would drop the locks of all
connections there.
"""


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path)
    yield terminal
    terminal.close()


def test_no_command_opens_the_database_by_hand(terminal: Terminal) -> None:
    commands = ["run -- true", "run -- true", "status", "jobs", "backup copy", "verify", "prune"]
    done = subprocess.run(
        [sys.executable, "-c", WATCHED, *commands], cwd=terminal.directory, env=terminal.environment,
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("loss", [pytest.param("emptied", marks=pytest.mark.release), "removed"])
def test_a_lost_database_is_refused_and_nothing_beside_it_is_removed(terminal: Terminal, loss: str) -> None:
    terminal.write("large.py", "def f(x): return x * 70_000\n")
    terminal.write("list", "a\n")
    assert terminal.run("map", "large.py:f", "list").code == 0
    data = terminal.directory / "data"
    before = {path for path in (data / "blobs").rglob("*") if path.is_file()}
    if loss == "emptied":
        os.truncate(data / "blixard.db", 0)
    else:
        (data / "blixard.db").unlink()
    for command in ("prune", "jobs", "verify", "backup copy", "run -- true"):
        done = terminal.run(*command.split())
        assert done.code != 0, command
        assert "related files still exist" in done.err, command
        assert "restore" in done.err, command
    assert before == {path for path in (data / "blobs").rglob("*") if path.is_file()}
    assert not (data / "blixard.db").exists() or (data / "blixard.db").stat().st_size == 0


def test_a_job_that_waits_with_its_standard_input_runs_after_a_restore(terminal: Terminal) -> None:
    words = ["sh", "-c", "echo kept | blixard submit --id reader --stdin -- cat"]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(words, cwd=terminal.directory, env=terminal.environment | {"PATH": path}, timeout=100, check=True)
    assert terminal.run("backup", "copy").code == 0
    assert terminal.run("verify", "copy").code == 0
    assert terminal.run("--data-dir", "new", "restore", "copy").code == 0
    assert terminal.run("--data-dir", "new", "store", "resume").code == 0
    assert terminal.run("--data-dir", "new", "wait", "reader").code == 0
    assert terminal.run("--data-dir", "new", "logs", "reader").out == "kept\n"
    (kept,) = (terminal.directory / "copy" / "logs").rglob("*.log")
    spoil(kept, kept.stat().st_size - 1)
    checked = terminal.run("verify", "copy")
    assert checked.code == 1
    assert "the standard input of job reader is corrupt" in checked.out


def spoil(path: Path, at: int) -> None:
    """Change one byte, as a bad disk does."""
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(at)
        (byte,) = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ 1]))


@pytest.mark.parametrize("damage", ["spoilt", "removed"])
def test_of_a_map_with_a_damaged_result_the_others_are_printed(terminal: Terminal, damage: str) -> None:
    terminal.write("large.py", "def f(x): return x * 70_000\n")
    terminal.write("list", "a\nb\nc\n")
    whole = {line[0]: line for line in terminal.run("map", "large.py:f", "list").out.splitlines()}
    blobs = [path for path in (terminal.directory / "data" / "blobs").rglob("*") if path.is_file()]
    (blob,) = (path for path in blobs if path.read_bytes().startswith(b'"bbb'))
    if damage == "spoilt":
        spoil(blob, 500)
    else:
        blob.unlink()
    for _ in range(2):
        again = terminal.run("map", "--resume", "large.py:f", "list")
        assert again.code == 1
        assert sorted(again.out.splitlines()) == [whole["a"], whole["c"]]
        assert re.search(f"its result cannot be read: {'' if damage == 'spoilt' else 'blob .+ not found'}", again.err)
        assert "run the job again" in again.err
    lines = [
        json.loads(line) for line in terminal.run("map", "--resume", "--json", "large.py:f", "list").out.splitlines()
    ]
    assert {line["input"]: line["state"] for line in lines} == {"a": "completed", "b": "failed", "c": "completed"}


INPUT = """
import sys
from pathlib import Path
import blixard

app = blixard.App("lengths")

@app.job
def length(text): return len(text)

if __name__ == "__main__":
    job = length.submit("x" * 200_000)
    for path in Path("data/blobs").rglob("*"):
        if path.is_file() and b"xxx" in path.read_bytes():
            path.chmod(0o600)
            path.write_bytes(path.read_bytes().replace(b"x", b"y", 1))
    print(job.result())
"""


def test_a_job_whose_arguments_are_damaged_fails_and_does_not_run_on_them(terminal: Terminal) -> None:
    terminal.write("program.py", INPUT)
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=terminal.directory, env=terminal.environment,
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert done.returncode == 1
    assert done.stdout == ""
    assert "was corrupt and has been quarantined" in done.stderr


def test_a_log_with_a_damaged_byte_is_shown_but_for_a_few_lines(terminal: Terminal) -> None:
    terminal.write("chatty.py", "for n in range(5_000): print('line', n)\n")
    assert terminal.run("run", "chatty.py").code == 0
    (job,) = terminal.jobs()
    whole = terminal.run("logs", str(job["id"])).out.splitlines()
    assert len(whole) == 5_000
    (log,) = (terminal.directory / "data" / "logs").rglob("*.log")
    spoil(log, log.stat().st_size // 2)
    shown = terminal.run("logs", str(job["id"]))
    assert set(shown.out.splitlines()) <= set(whole)
    assert len(shown.out.splitlines()) > 4_000
    assert "output corrupted on disk" in shown.err
    checked = terminal.run("verify", "--json")
    assert checked.code == 1
    (verdict,) = json.loads(checked.out)
    assert "of a job's output are corrupt" in verdict["problems"][0]


def test_output_whose_file_is_gone_is_not_taken_for_none(terminal: Terminal) -> None:
    assert terminal.run("run", "--id", "loud", "--", "seq", "9").code == 0
    assert terminal.run("backup", "copy").code == 0
    assert terminal.run("--data-dir", "new", "restore", "copy").code == 0
    assert terminal.run("--data-dir", "new", "logs", "loud").out.split() == list("123456789")

    (log,) = (terminal.directory / "data" / "logs").rglob("*.log")
    log.unlink()
    assert "[output missing: 18 bytes; the log file was deleted" in terminal.run("logs", "loud").err
    checked = terminal.run("verify")
    assert checked.code == 1
    assert "18 bytes of a job's output are missing" in checked.out

    assert terminal.run("backup", "later").code == 0, "the log could have been pruned meanwhile"
    assert terminal.run("--data-dir", "newer", "restore", "later").code == 0
    assert "the output was not in the restored backup" in terminal.run("--data-dir", "newer", "logs", "loud").err
    assert terminal.run("--data-dir", "newer", "verify").code == 0


def test_a_restore_reports_missing_blobs(terminal: Terminal) -> None:
    terminal.write("work.py", "def double(n):\n    return 2 * n\n")
    assert terminal.run("submit", "work.py:double", "4").code == 0
    data = terminal.directory / "data"
    assert "1 job, 1 blob" in terminal.run("restore", "--paused", str(data)).out
    (blob,) = data.glob("blobs/??/*")
    blob.unlink()
    assert terminal.run("backup", "copy").code == 1
    for arguments in (["restore", "--paused", str(data)], ["--data-dir", "new", "restore", "copy"]):
        done = terminal.run(*arguments, "--json")
        report = json.loads(done.out)
        assert (done.code, report["blobs"], report["missing"], report["paused"]) == (1, 0, [blob.name], True)
        assert "missing or corrupt: 1 blob" in done.err


def test_after_a_restore_without_the_key_secrets_can_be_stored_again(terminal: Terminal) -> None:
    terminal.write("value", "hidden")
    for name in ("ONE", "TWO"):
        assert terminal.run("secret", "set", name, "--file", "value").code == 0
    assert terminal.run("trigger", "add", "paid", "--from", "standard", "--", "true").code == 0
    assert terminal.run("backup", "copy").code == 0
    restored = terminal.run("--data-dir", "new", "restore", "copy")
    assert "the encryption key for the restored secrets (2) and triggers (1) is not part of a backup" in restored.err
    assert "blixard trigger rotate NAME" in restored.err
    for name in ("ONE", "TWO", "THREE"):
        done = terminal.run("--data-dir", "new", "secret", "set", name, "--file", "value")
        assert done.code == 0, done.err
