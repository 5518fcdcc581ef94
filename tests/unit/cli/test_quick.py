"""What is read without Typer is read as Typer reads it."""

from __future__ import annotations

import enum
import functools
import inspect
import types
from collections.abc import Callable, Iterator
from typing import Any, Union, get_args, get_origin

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.catalogue import COMMANDS, load_group
from blixard.cli.parsing.grammar import Command, CommandGroup, Context, command_name
from blixard.cli.parsing.quick import FastContext, parse_command_line
from blixard.cli.parsing.root import build_root

Seen = list[dict[str, object]]
ANY_WORDS = [
    "",
    "-",
    "--",
    "a",
    "a b",
    "-1",
    "7",
    "1.5",
    "é",
    "--no-such",
    "-x",
    "--help",
    "--name",
    "a=b",
    "\udcff",
    "1e3",
    "07",
    " 7",
]
GLOBALS = [
    [],
    ["-q"],
    ["--server", "http://h:1"],
    ["--server=http://h:1", "--data-dir", "d"],
    ["--config=f", "-v"],
    ["--version"],
    ["-vq"],
]


def commands() -> Iterator[tuple[tuple[str, ...], Command]]:
    """Every command by the words that call it."""
    for name in COMMANDS:
        group = load_group(name)
        if (command := group.find(name)) is not None:
            yield (name,), command
        else:
            yield from members((name,), group.groups[name])


def members(words: tuple[str, ...], group: CommandGroup) -> Iterator[tuple[tuple[str, ...], Command]]:
    for command in group.commands:
        yield (*words, command.name or command_name(command.function)), command
    for name, inner in group.groups.items():
        yield from members((*words, name), inner)


ALL = dict(commands())


def flags_of(command: Command) -> Iterator[tuple[str, list[str]]]:
    """Each flag of a command, and words that its value may be."""
    for item in inspect.signature(command.function, eval_str=True).parameters.values():
        if item.annotation is Context:
            continue
        kind, about = get_args(item.annotation)
        dashed = item.name.replace("_", "-")
        samples = {int: ["3", "-3", "x"], float: ["1.5", "2", "x"]}.get(kind, ["a", "", "-a"])
        for part in get_args(kind) if get_origin(kind) in (Union, types.UnionType) else [kind]:
            if isinstance(part, enum.EnumMeta):
                samples = [*(str(choice.value) for choice in part), "nonsense"]
        if about.is_option:
            for word in about.flags or (f"--{dashed}/--no-{dashed}" if kind is bool else f"--{dashed}",):
                for flag in word.split("/"):
                    yield flag, [] if kind is bool else samples


@st.composite
def lines(draw: st.DrawFn) -> list[str]:
    name = draw(st.sampled_from(sorted(ALL)))
    flags = sorted(flags_of(ALL[name]), key=lambda row: row[0])
    words = [*draw(st.sampled_from(GLOBALS)), *name]
    for _ in range(draw(st.integers(0, 3))):
        if flags and draw(st.booleans()):
            flag, samples = draw(st.sampled_from(flags))
            value = draw(st.sampled_from([None, *samples]))
            words += [flag] if value is None else [f"{flag}={value}"] if draw(st.booleans()) else [flag, value]
        else:
            words.append(draw(st.sampled_from(ANY_WORDS)))
    return words


@pytest.fixture(scope="module")
def seen() -> Iterator[Seen]:
    """What commands were called with, which do nothing else here."""
    calls: Seen = []

    def record(function: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(function)
        def note(**values: object) -> int:
            calls.append({"": function.__qualname__, **values})
            return 0

        note.__signature__ = inspect.signature(function, eval_str=True)  # type: ignore[attr-defined]  # what inspect looks for
        return note

    really = {name: command.function for name, command in ALL.items()}
    for command in ALL.values():
        command.function = record(command.function)
    yield calls
    for name, function in really.items():
        ALL[name].function = function


def plain(call: dict[str, Any], invocation: Invocation) -> object:
    contexts = [value for value in call.values() if hasattr(value, "invoked_subcommand")]
    assert all(context.obj is invocation for context in contexts)
    rest = {name: value for name, value in call.items() if value not in contexts}
    asked = (invocation.overrides, invocation.config_file, invocation.verbose, invocation.quiet)
    return rest, [context.meta.get("blixard.tail") for context in contexts], asked


def read_by_typer(words: list[str], seen: Seen) -> object:
    invocation = Invocation()
    build_root().main(args=words, prog_name="blixard", standalone_mode=False, obj=invocation)
    return plain(seen.pop(), invocation)


def read_here(words: list[str], seen: Seen) -> object:
    invocation = Invocation()
    call = parse_command_line(words, invocation)
    if call is None:
        return None
    call()
    return plain(seen.pop(), invocation)


@settings(max_examples=300, deadline=None)
@given(words=lines())
def test_both_read_a_line_alike(words: list[str], seen: Seen) -> None:
    if (found := read_here(words, seen)) is not None:
        assert found == read_by_typer(words, seen)


@pytest.mark.parametrize(
    "line",
    [
        "jobs", "jobs --state failed --state=completed --limit 5 --json", "stats",
        "stats --json", "job last", "logs -f last", "cancel a b",
        "run -- true", "run hello.py a b",
        "run --retries 2 --isolation minimal --allow-net -- ls -l --help", "submit --cpus 1.5 -- make",
        "-q --data-dir d submit --stdin -- sort", "schedule list",
        "secret list --json", "run --no-stdin -- cat", "wait a",
        "map f.py:f list", "map --warm -j 2 --allow-read data --json f.py:f",
    ],
)  # fmt: skip
def test_what_people_type_every_day_needs_no_typer(line: str, seen: Seen) -> None:
    found = read_here(line.split(), seen)
    assert found is not None
    assert found == read_by_typer(line.split(), seen)


@pytest.mark.parametrize(
    "line",
    [
        "", "job", "jobs --help", "jobs -h", "jobs --limit x", "jobs --nonsense", "nonsense",
        "--version", "jobs --state", "job a b", "schedule",
        "jobs --json=yes", "map f.py:f list more", "map -j0 f.py:f list",
    ],
)  # fmt: skip
def test_help_and_mistakes_are_left_to_typer(line: str) -> None:
    assert parse_command_line(line.split(), Invocation()) is None


def test_completion_is_left_to_typer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("_BLIXARD_COMPLETE", "complete_bash")
    assert parse_command_line(["jobs"], Invocation()) is None


def test_a_context_has_what_commands_ask_of_one() -> None:
    context: Context = FastContext(Invocation())
    assert (context.meta, context.args, context.invoked_subcommand) == ({}, [], None)


def test_ctrl_c_while_a_command_is_imported_ends_a_loop_of_the_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    from blixard.cli import main
    from blixard.cli.parsing import quick

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(quick, "load_group", interrupt)
    invocation = Invocation()
    assert main.run_command_line(["jobs"], invocation) == 130
    assert invocation.was_interrupted
