"""Notebook commands and displayed values of cells."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from blixard.domain.cell import Shown, decode_event, encode_event
from blixard.sandboxes.agent.interpreter import to_mime_bundle
from blixard.sandboxes.agent.notebook.commands import dedent, interpolate, run_magic, translate


def test_pip_runs_with_an_interpreter_whose_path_has_blanks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    interpreter = tmp_path / "My Programs" / "python"
    interpreter.parent.mkdir()
    interpreter.write_text('#!/bin/sh\necho "$@"\n')
    interpreter.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(interpreter))
    run_magic("%pip install 'a b'")
    assert capfd.readouterr() == ("-m pip install a b\n", "")


def test_a_package_that_cannot_be_installed_fails_the_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "python").symlink_to("/bin/false")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(subprocess.CalledProcessError, match="pip install a"):
        run_magic("%pip install a")


@pytest.mark.parametrize(
    ("typed", "run"),
    [
        ("cat {path}", "cat a.csv"),
        ("cat $path {1 + 1:03}", "cat a.csv 002"),
        ("echo $$path {{x}} $HOME ${HOME}", "echo $path {{x}} $HOME ${HOME}"),
        ("echo $$path {{x}} $HOME", "echo $path {x} $HOME"),
        ("awk '{print $1, $path}' $path", "awk '{print $1, $path}' a.csv"),
        ("cat {strange}", "cat $path"),
        ("ls {missing}", "ls {missing}"),
    ],
)
def test_commands_get_the_values_of_variables(typed: str, run: str) -> None:
    assert interpolate(typed, {"path": "a.csv", "strange": "$path"}) == run


def test_a_cell_takes_the_lines_that_a_command_prints(capfd: pytest.CaptureFixture[str]) -> None:
    variables = {"__magic__": run_magic, "word": "one"}
    exec(
        compile(translate("found = !echo $word; echo two\nif found:\n    !echo {found[1]}", "cell"), "cell", "exec"),
        variables,
    )
    assert variables["found"] == ["one", "two"]
    assert capfd.readouterr().out == "two\n"


class Odd:
    def __repr__(self) -> str:
        return "a\udc80b"

    _repr_html_ = __repr__


def test_lone_surrogates_are_shown_as_python_writes_them() -> None:
    sent = decode_event(encode_event(Shown(to_mime_bundle(Odd()))))
    assert sent == Shown({"text/plain": r"a\udc80b", "text/html": r"a\udc80b"})


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("\n    if x:\n        y\n    ", "\nif x:\n    y\n"),
        ("# note\n\tx = '''\ntext'''", "# note\nx = '''\ntext'''"),
        ("  # note\nif x:\n  y", "  # note\nif x:\n  y"),
    ],
)
def test_dedent(code, expected):
    assert dedent(code) == expected
