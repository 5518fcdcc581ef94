"""Jobs find their interpreter wherever the worker's own lies."""

from __future__ import annotations

import os
import subprocess
import sysconfig
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard import __file__ as package

PROGRAM = """
import os, subprocess, sys
print(os.path.exists(sys.prefix), subprocess.check_output([sys.executable, "-c", "print(6 * 7)"], text=True).strip())
"""

FIND_PRICES = "import importlib.util; print(bool(importlib.util.find_spec('prices')))"

APP = """
import blixard
app = blixard.App("found")

@app.job
def add(number):
    return number + 1

if __name__ == "__main__":
    print(add.submit(1).result())
    with blixard.Sandbox.create() as box:
        print(box.run_code("1 + 2").text)
"""


@pytest.fixture
def here() -> Iterator[Path]:
    """Give a directory in /tmp, where a job has one of its own."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


def test_an_environment_in_a_temporary_directory_is_there_for_jobs(here: Path) -> None:
    venv.create(here / "venv", with_pip=False)
    (found,) = (here / "venv/lib").glob("python*/site-packages")
    (found / "ours.pth").write_text(f"{sysconfig.get_path('purelib')}\n{Path(package).parents[1]}\n")
    (here / "program.py").write_text(PROGRAM)
    assert run(here, "-m", "blixard", "run", "program.py") == "True 42\n"


def test_an_editable_install_is_silent_unless_its_directory_is_granted(here: Path) -> None:
    venv.create(here / "venv", with_pip=False)
    (found,) = (here / "venv/lib").glob("python*/site-packages")
    (found / "ours.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    (found / "blixard.pth").write_text(f"{Path(package).parents[1]}\n")
    (found / "shop.pth").write_text(f"{here / 'shop'}\n")
    (here / "shop").mkdir()
    (here / "shop/prices.py").touch()
    command = ("--", "sh", "-c", f'{here}/venv/bin/python -c "{FIND_PRICES}" 2>&1')
    assert run(here, "-m", "blixard", "run", *command) == "False\n"
    assert run(here, "-m", "blixard", "run", "--allow-read", str(here / "shop"), *command) == "True\n"


@pytest.mark.parametrize("has_another", [pytest.param(False, marks=pytest.mark.release), True])
def test_a_program_may_find_blixard_by_its_own_search_path(here: Path, has_another: bool) -> None:
    venv.create(here / "venv", with_pip=False)
    if has_another:
        (found,) = (here / "venv/lib").glob("python*/site-packages")
        (found / "blixard.py").write_text("raise ImportError('this is another release')")
    places = [str(Path(package).parents[1]), sysconfig.get_path("purelib")]
    (here / "program.py").write_text(f"import sys\nsys.path[:0] = {places}\n{APP}")
    assert run(here, "program.py") == "2\n3\n"


def run(here: Path, *words: str) -> str:
    environment = {
        "HOME": str(here),
        "PATH": os.environ["PATH"],
        "BLIXARD_STORAGE__DATA_DIR": str(here / "data"),
    }
    command = [here / "venv/bin/python", *words]
    done = subprocess.run(command, cwd=here, env=environment, capture_output=True, text=True, check=False, timeout=90)
    assert done.returncode == 0, done.stderr
    return done.stdout
