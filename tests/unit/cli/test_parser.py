"""How declarations are parsed. ``scripts/test-versions`` also runs this with the oldest supported Click."""

import enum
from pathlib import Path
from typing import Annotated

import click
import pytest

from blixard.cli.invocation import Invocation
from blixard.cli.main import run_command_line
from blixard.cli.parsing.click_commands import build_command, run_command
from blixard.cli.parsing.grammar import CommandGroup, Shape, argument, option


class Mode(enum.StrEnum):
    FAST = "fast"
    EXTRA_SAFE = "extra-safe"


def sample(
    names: Annotated[list[str] | None, argument(metavar="NAME", help="Names.")] = None,
    count: Annotated[int, option(metavar="N", min=1, max=9, help="Count.")] = 3,
    ratio: Annotated[float | None, option(help="Ratio.")] = None,
    mode: Annotated[Mode, option(metavar="MODE", help="Mode.")] = Mode.FAST,
    files: Annotated[list[Path] | None, option("--file", help="Files.")] = None,
    stdin: Annotated[bool | None, option(help="Input.")] = None,
    warm: Annotated[str | None, option(metavar="[=fork]", help="Warm.")] = None,
):
    return locals()


def call(function, line=""):
    group = CommandGroup()
    group.command(shape=Shape.SECTIONED)(function)
    invocation = Invocation()
    invocation.wants_all_help = True
    return run_command(build_command("sample", group.commands[0]), line.split(), invocation)


def raiser(error):
    def fail(*_):
        raise error

    return fail


@pytest.mark.parametrize(
    ("line", "values"),
    [
        ("", {}),
        ("a --count 1 b --count=9", {"names": ["a", "b"], "count": 9}),
        ("--count 2.0", {"count": 2}),
        ("--ratio -1", {"ratio": -1.0}),
        ("--mode extra-safe", {"mode": Mode.EXTRA_SAFE}),
        ("--file a --file b", {"files": [Path("a"), Path("b")]}),
        ("--stdin", {"stdin": True}),
        ("--no-stdin", {"stdin": False}),
        ("--warm fork", {"warm": "", "names": ["fork"]}),
        ("--warm=fork -- --warm", {"warm": "fork", "names": ["--warm"]}),
    ],
)
def test_values_and_their_types(line, values):
    assert repr(call(sample, line)) == repr(sample(**values))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--count 0", "must be at least 1"),
        ("--count 10", "must be at most 9"),
        ("--count 1.5", "expected a whole number"),
        ("--ratio half", "expected a number"),
        ("--mode FAST", "'FAST' is not one of 'fast', 'extra-safe'"),
    ],
)
def test_invalid_values(line, message):
    with pytest.raises(click.UsageError, match=message):
        call(sample, line)


def test_help_shows_arguments_defaults_and_bounds(capsys):
    assert call(sample, "--help") == 0
    text = " ".join(capsys.readouterr().out.split())
    assert text.startswith("Usage: sample [OPTIONS] [NAME]... Arguments: NAME Names. Options:")
    assert "--count N Count. [default: 3; 1<=x<=9]" in text
    assert "--mode MODE Mode. [default: fast]" in text


def test_commands_run_outside_the_click_context():
    assert call(lambda: click.get_current_context(silent=True)) is None


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("", "Usage: blixard [OPTIONS] COMMAND"),
        ("config", "Usage: blixard config [OPTIONS] COMMAND"),
        ("config shw", "error: no such command 'shw'. Did you mean 'show'?"),
        ("version --jsn", "error: no such option: --jsn (Possible options: --json)"),
        ("job", "error: missing argument 'ID'"),
    ],
)
def test_usage_errors(shell, line, message):
    said = shell.run(*line.split())
    assert (said.code, said.out) == (2, "")
    assert said.err.startswith(message)


@pytest.mark.parametrize(("error", "code"), [(KeyboardInterrupt, 130), (BrokenPipeError, 141)])
def test_interruption_while_parsing(monkeypatch, capsys, error, code):
    monkeypatch.setattr("blixard.cli.parsing.root.load_group", raiser(error))
    invocation = Invocation()
    assert run_command_line(["jobs"], invocation) == code
    assert invocation.was_interrupted == (error is KeyboardInterrupt)
    assert capsys.readouterr().err == ""


def test_ctrl_d_at_a_secret_prompt(shell, monkeypatch):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("getpass.getpass", raiser(EOFError))
    assert shell.run("secret", "set", "KEY").code == 130
