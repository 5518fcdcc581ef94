"""Runs the scripts in examples/."""

import ast
import os
import subprocess
import sys
from pathlib import Path

from tests.waiting import PATIENCE

EXAMPLES = Path(__file__).parents[2] / "examples"
SCRIPTS = sorted(EXAMPLES.glob("*.py"))


def promised(example: Path) -> str:
    text = ast.get_docstring(ast.parse(example.read_text()))
    assert text is not None
    _, found, output = text.partition("Prints:\n")
    assert found, f"{example.name} does not say what it prints"
    return f"{output}\n"


def check_script(example: Path, directory: Path, python: str | Path = sys.executable) -> None:
    """Run a script twice on one store, and compare its output with its docstring."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "BLIXARD_STORAGE__DATA_DIR": str(directory / "data"),
    }
    for _ in range(2):
        done = subprocess.run(
            [python, str(example)],
            cwd=directory,
            env=environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        said = "".join(line for line in done.stderr.splitlines(True) if not line.startswith("pending: "))
        assert (done.returncode, done.stdout, said) == (0, promised(example), "")
