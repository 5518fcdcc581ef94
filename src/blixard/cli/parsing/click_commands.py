"""Build Click's commands from the declarations in ``grammar.py``, and run them."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any
lazy import difflib

import click
from click.core import ParameterSource
lazy from click.shell_completion import CompletionItem

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.aliases import get_aliases
from blixard.cli.parsing.click_parameters import Argument, Option, build_parameter
from blixard.cli.parsing.grammar import ARGUMENTS, ATTACHED, TAIL, Command, CommandGroup, Context, Shape, command_name
from blixard.cli.parsing.script_flags import check_script_flags
from blixard.cli.streams import write_error
from blixard.errors import InvalidRequest
lazy from blixard.cli.empty_values import note_deletion_target

IN_SHORT_HELP = {
    *("--help", "--cron", "--every", "--resume", "--files", "--jobs", "--input", "--env", "--secret", "--here"),
    *("--allow-read", "--allow-write", "--allow-host", "--allow-net", "--timeout", "--retries", "--memory"),
    *("--isolation", "--share-dir", "--max-sandboxes", "--from", "--on", "--where"),
    *("--failed", "--pipeline", "--new-code", "--error", "--problem", "--all", "--dry-run", "--yes"),
}
"""Flags of the options that --help shows for a ``SectionedCommand``."""


class PlainCommand(click.Command):
    """A command whose help describes its arguments, and whose completions include its aliases."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for param in self.get_params(ctx):
            if record := param.get_help_record(ctx):
                sections["Arguments" if isinstance(param, Argument) else "Options"].append(record)
        for heading, rows in sections.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        found = super().shell_complete(ctx, incomplete)
        if any(ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE for name in ctx.params):
            return found  # An alias must directly follow the command's name.
        aliases = [
            CompletionItem(alias, help=f"Alias for `{target}`.")
            for alias, target in get_aliases(ctx.command_path.removeprefix("blixard ")).items()
            if alias.startswith(incomplete)
        ]
        return [*found, *aliases]


class SectionedCommand(PlainCommand):
    """A command with many options.

    --help shows those in ``IN_SHORT_HELP`` or in the examples, each with the first sentence of its description.
    --help-all shows all of them in full, grouped by ``heading``.
    """

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        full_help = self.help
        if full_help and not ctx.find_root().obj.wants_all_help:
            self.help = full_help.partition("\n\n")[0]
        super().format_help_text(ctx, formatter)
        self.help = full_help

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        optional_value_flags = {arg for param in self.params if _has_optional_value(param) for arg in param.opts}
        end = args.index("--") if "--" in args else len(args)
        return super().parse_args(
            ctx, [f"{arg}=" if arg in optional_value_flags else arg for arg in args[:end]] + args[end:]
        )

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        wants_all = ctx.find_root().obj.wants_all_help
        common = IN_SHORT_HELP | self._flags_in_examples()
        sections: dict[str, list[tuple[str, str]]] = {}
        for param in self.get_params(ctx):
            heading = "Arguments" if param.param_type_name == "argument" else "Options"
            if heading == "Options" and wants_all:
                heading = getattr(param, "heading", None) or heading
            elif heading == "Options" and common.isdisjoint(param.opts):
                continue
            if record := param.get_help_record(ctx):
                name, text = record
                if heading == "Options" and not wants_all:
                    text = _first_sentence(text)
                sections.setdefault(heading, []).append((name.replace(f" {ATTACHED}", ATTACHED), text))
        if not wants_all:
            sections["Options"].append(("--help-all", "Show all options."))
        width = max(len(name) for rows in sections.values() for name, _ in rows)
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), text) for name, text in rows])

    def _flags_in_examples(self) -> set[str]:
        """Return the words of the examples that precede ``--``, which include every flag that they use."""
        return {word for line in (self.epilog or "").splitlines() for word in line.partition(" -- ")[0].split()}


class PassthroughCommand(SectionedCommand):
    """A command that stores the arguments after ``--`` in ``ctx.meta[TAIL]`` for the program that it runs.

    Click drops the ``--``, but it is significant here: `run -- ls` runs a command, while `run ls` is an error.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            check_script_flags(ctx, args)
        if "--" in args:
            cut = args.index("--")
            ctx.meta[TAIL] = args[cut + 1 :]
            args = args[:cut]
        return super().parse_args(ctx, args)


def _first_sentence(text: str) -> str:
    sentence, period, _ = text.partition(". ")
    return sentence + period.rstrip()


def _has_optional_value(param: click.Parameter) -> bool:
    return str(getattr(param, "metavar", None)).startswith(ATTACHED)


class BaseGroup(click.Group, PlainCommand):
    """A group that treats a missing command as a usage error. Click 8.1 would exit with 0."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args and self.no_args_is_help and not ctx.resilient_parsing:
            write_error(f"{ctx.get_help()}\n".encode())
            ctx.exit(click.UsageError.exit_code)
        return super().parse_args(ctx, args)


class DeclaredGroup(BaseGroup):
    """A group that lists its commands in the declared order, and builds only those that are used."""

    def __init__(self, name: str, declared: CommandGroup) -> None:
        settings = declared.click_kwargs
        if (callback := declared.group_callback) is not None:
            settings = settings | callback.click_kwargs | bind_function(callback.function)
        super().__init__(name, **settings)
        self._declared = declared
        if callback is not None:
            _watch_conflicts(self, callback)

    def list_commands(self, ctx: click.Context) -> list[str]:
        names = [command.name or command_name(command.function) for command in self._declared.commands]
        return [*names, *self._declared.groups]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return find_command(self._declared, cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        names = self.list_commands(ctx)
        if args[0] not in names and not args[0].startswith("-") and not ctx.resilient_parsing:
            close = ", ".join(repr(name) for name in difflib.get_close_matches(args[0], names))
            suggestion = f" Did you mean {close}?" if close else ""
            ctx.fail(f"no such command {args[0]!r}.{suggestion}")
        return super().resolve_command(ctx, args)


DELETING_COMMANDS = frozenset({"cancel", "delete", "prune", "remove", "revoke", "stop", "sync", "undeploy", "unset"})
"""The last words of the commands that delete something from a store."""
_CLASSES = {Shape.PLAIN: PlainCommand, Shape.SECTIONED: SectionedCommand, Shape.WORDS: PassthroughCommand}


def find_command(group: CommandGroup, name: str) -> click.Command | None:
    """Build the command or nested group with this name, or return None if there is none."""
    if declared := group.find(name):
        command = build_command(name, declared)
    elif name in group.groups:
        command = DeclaredGroup(name, group.groups[name])
    else:
        return None
    # Otherwise the list of subcommands truncates each summary to fit one line.
    command.short_help = (command.help or "").partition("\n\n")[0]
    return command


def build_command(name: str, declared: Command) -> click.Command:
    """Build a command for ``run_command``."""
    command = _CLASSES[declared.shape](name, **bind_function(declared.function), **declared.click_kwargs)
    _watch_conflicts(command, declared)
    return command


def _watch_conflicts(command: click.Command, declared: Command) -> None:
    for param in command.params:
        if isinstance(param, Option) and not (param.multiple or param.is_flag):
            if param.name in declared.filters:
                param.on_conflict = _refuse_conflict
            elif declared.is_listing:
                param.on_conflict = _refuse_listing_conflict


def _refuse_conflict(flag: str) -> None:
    raise InvalidRequest(
        f"{flag} takes one value, but was given several; nothing was changed",
        field=flag,
        hint="narrow the selection with other filters, or run the command once for each value",
    )


def _refuse_listing_conflict(flag: str) -> None:
    hint = "pass it once, or run the command once for each value"
    raise InvalidRequest(f"{flag} takes one value, but was given several", field=flag, hint=hint)


def bind_function(function: Callable[..., object]) -> dict[str, Any]:  # Click's keyword arguments
    """Return the ``params`` and ``callback`` of the Click command for a function."""
    parameters = inspect.signature(function, eval_str=True).parameters.values()

    def callback(**_: object) -> object:
        ctx = click.get_current_context()
        values = {parameter.name: _get_value(ctx, parameter) for parameter in parameters}
        if ctx.invoked_subcommand is not None:
            return function(**values)
        if ctx.command.name in DELETING_COMMANDS:
            note_deletion_target(ctx.obj)
        return functools.partial(function, **values)  # for run_command

    params = [build_parameter(parameter) for parameter in parameters if parameter.annotation is not Context]
    return {"params": params, "callback": callback}


def _get_value(ctx: click.Context, parameter: inspect.Parameter) -> object:
    if parameter.annotation is Context:
        return ctx
    value = ctx.params[parameter.name]
    # Click's versions disagree on the value of a flag that was not given.
    if value == () or ctx.get_parameter_source(parameter.name) is not ParameterSource.COMMANDLINE:
        return parameter.default
    return list(value) if isinstance(value, tuple) else value


def run_command(command: click.Command, args: Sequence[str], invocation: Invocation) -> object:
    """Parse the arguments, call the command's function and return its result. Raises ``click.UsageError``.

    Unlike ``click.Command.main``, this leaves Ctrl-C and broken pipes to the caller.
    """
    try:
        with command.make_context(command.name, list(args), obj=invocation) as ctx:
            ctx.meta[ARGUMENTS] = args
            call = command.invoke(ctx)
    except click.exceptions.Exit as early_exit:  # after --help, for example
        return early_exit.exit_code
    # Commands import users' code, which may use Click too, and must not find Blixard's context active.
    return call()
