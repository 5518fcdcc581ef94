"""When `blixard map` starts a new map, resumes one, or refuses."""

import json
import signal

import pytest

from blixard.cli.run.map_inputs import MapInputs
from tests.support.cli import send_when_waiting
from tests.unit.cli.fake_client import Ending

MAP = ("map", "facts.py:measure", "list.txt")


@pytest.fixture(autouse=True)
def echo(shell, here):
    shell.runner = lambda spec, job: Ending(result=json.loads(bytes(job.arguments))[0][0])
    (here / "list.txt").write_text("a\n\n  \r\nb\n\n")


def interrupt(shell):
    shell.most, shell.on_connect = 1, lambda client: send_when_waiting(client, signal.SIGINT)
    assert shell.run(*MAP).code == 130
    shell.most, shell.on_connect = None, lambda client: None


def test_blank_lines_are_not_inputs(shell, here):
    assert shell.run(*MAP).out == 'a\t"a"\nb\t"b"\n'
    assert "for 2 lines, starting with line 1: a" in shell.run(*MAP, "--files").err
    (here / "list.txt").write_text("\n \n")
    assert shell.run(*MAP).err == "list.txt is empty: nothing to do\n"


@pytest.mark.parametrize(
    ("flags", "jobs"), [([], 4), (["--fresh"], 4), (["--resume"], 2), (["--ignore-project-files"], 2)]
)
def test_results_are_reused_only_on_request(shell, flags, jobs):
    first = shell.run(*MAP)
    assert shell.run(*MAP, *flags).out == first.out
    assert len(shell.store.jobs) == jobs


@pytest.mark.parametrize(("flag", "maps"), [("--resume", 1), ("--fresh", 2)])
def test_an_identical_unfinished_map_needs_a_decision(shell, flag, maps):
    interrupt(shell)
    said = shell.run("--quiet", *MAP)
    assert (said.code, said.out, len(shell.store.batches)) == (2, "", 1)
    assert "still has 1 waiting or running job\nhint: add --resume to continue it, or --fresh" in said.err
    assert (shell.run(*MAP, flag).code, len(shell.store.batches)) == (0, maps)


def test_resume_and_fresh_contradict_each_other(shell):
    assert "cannot be combined" in shell.run(*MAP, "--resume", "--fresh").err


def test_a_map_with_blank_lines_and_without_its_declared_options_still_resumes(shell, here, monkeypatch):
    (here / "facts.py").write_text("@app.job(timeout=5, priority=1)\ndef measure(line): ...\n")
    fill = MapInputs.fill

    def fill_with_blank_lines(self, *arguments, **keywords):
        fill(self, *arguments, **keywords)
        vars(self).update(vars(self.with_blank_lines()))

    with monkeypatch.context() as earlier:
        earlier.setattr(MapInputs, "fill", fill_with_blank_lines)
        earlier.setattr("blixard.cli.commands.map.add_declared_options", lambda flags, *_: flags)
        interrupt(shell)
    assert shell.run(*MAP).code == 2
    said = shell.run(*MAP, "--resume")
    assert (said.code, len(shell.store.batches)) == (0, 1)
    assert "1 of 5 already completed" in said.err
    assert shell.run(*MAP).out == 'a\t"a"\nb\t"b"\n'
