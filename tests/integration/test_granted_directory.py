"""What a job needs in the user's directory goes with it, however it and its worker end."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from tests.integration.ordinary_user import CHECKOUT
from tests.release import cells
from tests.support.terminal import PROGRAM, Terminal, read_line, terminal
from tests.waiting import until

__all__ = ["terminal"]
UID = 12345
WORK_THERE = """
import os, subprocess, sys
program, place, isolation = sys.argv[1:]
os.environ.update(HOME=f"{place}/home", BLIXARD_STORAGE__DATA_DIR=f"{place}/data")
os.chdir(f"{place}/here")
for words in (["--", "sh", "-c", "echo x > draft && mv draft kept"], ["rows.py"], ["rows.py"]):
    subprocess.run([program, "run", "--isolation", isolation, "--allow-write", ".", *words], check=True)
"""
ROWS = """
import os, sqlite3
rows = sqlite3.connect("app.db", isolation_level=None)
rows.execute("PRAGMA journal_mode=wal")
rows.execute("CREATE TABLE IF NOT EXISTS t (x)")
rows.execute("INSERT INTO t VALUES (1)")
os._exit(0)
"""


@pytest.mark.parametrize("isolation", ["minimal", "standard"])
@pytest.mark.parametrize("program", [["wait.py"], ["--", "sh", "-c", "echo on; sleep 1000"]], ids=["script", "command"])
def test_a_killed_worker_leaves_nothing_in_the_directory(
    terminal: Terminal, isolation: str, program: list[str]
) -> None:
    here = terminal.directory / "here"
    here.mkdir()
    (here / "wait.py").write_text("import time\nprint('on', flush=True)\ntime.sleep(1000)\n")
    (terminal.directory / "sent.txt").write_text("sent")
    terminal.directory = here
    options = ["--isolation", isolation, "--allow-write", ".", "--input", str(here.parent / "sent.txt")]
    run = terminal.start("run", *options, *program)
    assert read_line(run) == "on\n"
    assert names_in(here) == ["out", "sent.txt", "wait.py"]
    worker = psutil.Process(run.pid).children()[0]
    os.kill(worker.pid, 9)
    run.kill()
    until(lambda: names_in(here) == ["wait.py"], "the directory to be as it was")


@pytest.mark.parametrize("isolation", cells(["minimal", "standard"], ci=["standard"]))
def test_jobs_of_an_ordinary_user_work_in_the_directory_too(isolation: str) -> None:
    with tempfile.TemporaryDirectory(prefix="ordinary-") as place:
        here = Path(place, "here")
        here.mkdir()
        (here / "rows.py").write_text(ROWS)
        program = ["-c", WORK_THERE, PROGRAM, place, isolation]
        if os.geteuid() == 0:
            for path in (Path(place), here, here / "rows.py"):
                os.chown(path, UID, UID)
            program = ["-m", "tests.integration.ordinary_user", str(UID), *program]
        done = subprocess.run([sys.executable, *program], capture_output=True, text=True, cwd=CHECKOUT, check=False)
        assert done.returncode == 0, done.stderr
        with closing(sqlite3.connect(here / "app.db")) as rows:
            assert rows.execute("SELECT count(*) FROM t").fetchone() == (2,)
        assert {"kept", "rows.py"} <= set(names_in(here)) <= {"kept", "rows.py", "app.db", "app.db-wal", "app.db-shm"}


def names_in(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.parametrize("program", [["--", "touch"], ["new.py:touch"]], ids=["command", "function"])
def test_jobs_of_root_write_in_directories_of_other_users(terminal: Terminal, program: list[str]) -> None:
    terminal.write("new.py", "def touch(path):\n    open(path, 'x').close()\n")
    with tempfile.TemporaryDirectory(prefix="others-") as place:
        if os.geteuid() == 0:
            os.chown(place, UID + 1, UID + 2)
        done = terminal.run("run", "--isolation", "standard", "--allow-write", place, *program, f"{place}/new")
        assert done.code == 0, done.err
        new, directory = Path(place, "new").stat(), Path(place).stat()
        assert (new.st_uid, new.st_gid) == (directory.st_uid, directory.st_gid)
