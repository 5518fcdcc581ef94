"""A map with an input directory is resumed after its broken files have been replaced."""

import os
import subprocess
import sys

import pytest

from tests.integration.serve_rig import running
from tests.waiting import PATIENCE

PROGRAM = """
import sys
from pathlib import Path
import blixard

app = blixard.App("shop")

@app.job
def read(name):
    return int(Path("data", name).read_text())

if __name__ == "__main__":
    resume = sys.argv[1].removeprefix("--") if sys.argv[1:] else True
    results = read.options(input=["data"], warm="keep").map(list("abc"), resume=resume, return_exceptions=True)
    for name, result in zip("abc", results):
        if isinstance(result, int):
            print(name, result)
"""
COMMAND = "-m blixard map --resume --keep-order --warm=keep --input data shop.py:read list"


@pytest.mark.parametrize("command", [COMMAND, pytest.param("shop.py", marks=pytest.mark.release)], ids=["cli", "sdk"])
def test_only_failed_calls_run_with_the_new_files(tmp_path, command):
    work = tmp_path / "work"
    (work / "data").mkdir(parents=True)
    (work / "shop.py").write_text(PROGRAM)
    (work / "list").write_text("a\nb\nc\n")
    with running(tmp_path / "server", worker=True) as server:
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "BLIXARD_SERVER": server.url}

        def check(expected, *options, **files):
            for name, content in files.items():
                (work / "data" / name).write_text(content)
            argv = [sys.executable, *command.split(), *options]
            done = subprocess.run(
                argv, cwd=work, env=environment, capture_output=True, text=True, check=False, timeout=PATIENCE
            )
            assert "".join(done.stdout.split()) == expected, done.stderr
            return done.stderr

        check("b2", a="broken", b="2", c="broken")
        assert "although its inputs differ in data/a, data/b" in check("a1b2", "--ignore-project-files", a="1", b="9")
        check("a1b2", "--ignore-project-files", c="worse")
        assert "have run with other input files" in check("b2", a="broken", b="2", c="broken")
        check("a1b2c3", "--ignore-project-files", a="1", b="9", c="3")
        assert "because its inputs differ in data/a, data/b, data/c; to resume it anyway" in check("a1b9c3")
        (work / "shop.py").write_text(PROGRAM.replace("return int", "return -int"))
        assert "because the code has changed" in check("a-1b-9c-3", "--ignore-project-files")
        server.process.terminate()
        assert server.end() == 0
