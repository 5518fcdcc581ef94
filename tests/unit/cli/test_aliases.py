"""Command aliases and `blixard help COMMAND`."""

import functools
import json
import re
import shlex

import click
import pytest

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.aliases import ALIASES, expand_aliases
from blixard.cli.parsing.catalogue import COMMANDS
from blixard.cli.parsing.grammar import TAIL
from blixard.cli.parsing.root import build_root


@pytest.mark.parametrize(("alias", "target"), ALIASES.items())
def test_alias_leads_to_an_existing_command(shell, alias, target):
    said = shell.run(*alias.split(), "--help")
    assert said.code == 0
    assert said.out.startswith(f"Usage: blixard {target} ")


@pytest.mark.parametrize(
    ("line", "expanded"),
    [
        ("-q --data-dir help --server=x sandbox remove a", "-q --data-dir help --server=x sandbox delete a"),
        ("schedule create a --every 1m -- job list", "schedule add a --every 1m -- job list"),
        ("run -- worker list", "run -- worker list"),
        ("--data-dir", "--data-dir"),
        ("help", "--help"),
        ("help sandbox remove", "sandbox delete --help"),
        ("help run --help-all", "run --help-all"),
        ("help run -- true", "run --help"),
        ("help cancel --name", "cancel --help"),
    ],
)
def test_only_the_command_name_is_expanded(line, expanded):
    assert expand_aliases(line.split()) == expanded.split()


def test_help_command_prints_the_help(shell):
    assert shell.run("help", "run") == shell.run("run", "--help")
    assert "unknown command 'nope'" in shell.run("help", "nope").err


def test_job_list_and_job_show(shell):
    shell.run("submit", "--id", "first", "--", "true")
    assert [job["id"] for job in json.loads(shell.run("job", "list", "--json").out)] == ["first"]
    assert shell.run("job", "list", "--all", "--json") == shell.run("jobs", "--all", "--json")
    assert json.loads(shell.run("job", "show", "first", "--json").out)["id"] == "first"
    assert shell.run("job", "missing").code != 0


@pytest.mark.parametrize("job_id", ["list", "show"])
def test_existing_job_takes_precedence_over_an_alias(shell, job_id):
    shell.run("submit", "--id", job_id, "--", "true")
    assert json.loads(shell.run("job", job_id, "--json").out)["id"] == job_id


cached_root = functools.cache(build_root)


def parse(line):
    """Parse a command line without running it, and return the context of its command."""
    args = expand_aliases(shlex.split(line, comments=True))
    command = cached_root()
    context = command.make_context("blixard", list(args), obj=Invocation())
    while isinstance(command, click.Group) and (args := command.make_parser(context).parse_args(args)[1]):
        name, command, args = command.resolve_command(context, args)
        context = command.make_context(name, list(args), parent=context)
    return context


@pytest.mark.parametrize(
    ("line", "new", "old"),
    [
        ("run {} acme:2 -- true", "--fair-share", "--share"),
        ("sandbox create a {} acme", "--fair-share", "--share"),
        ("mcp {} acme", "--fair-share", "--job-share"),
        ("mcp {} /tmp", "--share-dir", "--share"),
        ("submit {} api -- true", "--use-limit", "--limit"),
        *((f"{command} {{}} 7", "--max-results", "--limit") for command in ("jobs", "maps", "problems")),
        ("run {} openai -- true", "--credential", "--key"),
        ("signal last tick {} day-1", "--idempotency-key", "--key"),
    ],
)
def test_both_spellings_of_a_flag_set_the_same_parameter(line, new, old):
    without = parse(re.sub(r"\{\} \S+", "", line)).params
    assert parse(line.format(new)).params == parse(line.format(old)).params != without


def test_sandbox_stop_is_no_name_for_delete(shell):
    said = shell.run("sandbox", "stop", "a")
    assert (said.code, "no such command 'stop'" in said.err) == (2, True)
    assert "sandbox pause` keeps" in said.err


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("schedule cr", ["create"]),
        ("worker l", ["list"]),
        ("sandbox re", ["resume", "remove"]),
        ("schedule create a --cro", ["--cron"]),
        ("-q job list --max", ["--max-results"]),
        ("hel", ["help"]),
        ("help sched", ["schedule"]),
        ("help schedule cr", ["create"]),
    ],
)
def test_shell_completion_knows_aliases(shell, monkeypatch, line, expected):
    monkeypatch.setenv("_BLIXARD_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", f"blixard {line}")
    monkeypatch.setenv("COMP_CWORD", str(len(line.split())))
    assert shell.run().out.split() == expected


def help_examples():
    """Yield the examples of every command and subcommand, without their redirections and pipes."""
    root = parse("version").parent
    for name in COMMANDS:
        command = root.command.get_command(root, name)
        children = command.list_commands(root) if isinstance(command, click.Group) else []
        for each in (command, *(command.get_command(root, child) for child in children)):
            for line in re.findall(r"^  blixard (.*)", each.epilog or "", re.MULTILINE):
                if not line.endswith("--help"):
                    yield re.sub(r" [<>|] [^'\"]*$", "", line)


@pytest.mark.integration
def test_help_examples_parse_and_grant_the_network_if_they_need_it():
    programs = set()
    for line in help_examples():
        context = parse(line)
        program = (context.meta.get(TAIL) or [""])[0]
        programs.add(program)
        if program in {"curl", "psql"}:
            assert context.params["allow_net"] or context.params["allow_host"], line
    assert {"curl", "psql"} <= programs


def test_short_help_describes_the_options_that_its_examples_use(shell):
    described = re.findall(r"^  (--[\w-]+)", shell.run("submit", "--help").out, re.MULTILINE)
    assert {"--queue", "--delay", "--after", "--after-ended", "--id", "--stdin"} <= set(described)
    assert {"--allow-read", "--allow-host"} <= set(described)
