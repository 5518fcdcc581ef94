"""A repeated schedule or trigger never keeps an old version of a project's file."""

import importlib
import sys

import pytest

from blixard import open_client
from blixard.cli.invocation import Invocation
from blixard.cli.main import run_command_line
from blixard.errors import Conflict

TASKS = """
import blixard

app = blixard.App("shop", data_dir="data")

@app.job(image=blixard.Image(requirements=["pyproject.toml"]))
def remind(): ...
"""
FILES = {
    "pyproject.toml": '[project]\nname = "mailer"\nversion = "1"\n[build-system]\nrequires = ["hatchling"]\n',
    "mailer/__init__.py": "",
    "mailer/tasks.py": TASKS,
    "mailer/reminder.txt": "Please pay",
    "send.py": "import mailer\n",
}


@pytest.fixture
def template(tmp_path, monkeypatch):
    """Create a project, and return a file of its package that no code imports."""
    (tmp_path / "mailer").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return tmp_path / "mailer/reminder.txt"


@pytest.mark.parametrize("command", ["schedule add remind --every 1h", "trigger add remind --from github"])
def test_a_changed_project_file_needs_replace(template, tmp_path, capsys, command):
    def add(*options):
        arguments = [*command.split(), *options, "--requirements", "pyproject.toml", "send.py"]
        return run_command_line(arguments, Invocation(lambda _: open_client(data_dir=tmp_path / "data")))

    assert add() == add() == 0
    template.write_text("Please pay today")
    capsys.readouterr()
    assert (add(), "--replace" in capsys.readouterr().err) == (2, True)
    assert add("--replace") == add() == 0


def test_a_changed_project_file_needs_replace_in_python(template, tmp_path, monkeypatch):
    def start_program(**options):
        tasks = importlib.import_module("mailer.tasks")
        try:
            return tasks.app.schedule("remind", tasks.remind, 3600, **options).spec
        finally:
            tasks.app.close()
            del sys.modules["mailer.tasks"], sys.modules["mailer"]

    monkeypatch.syspath_prepend(tmp_path)
    first = start_program()
    assert start_program() == first
    template.write_text("Please pay today")
    with pytest.raises(Conflict, match="files have changed"):
        start_program()
    assert start_program(replace=True) != first
