"""The root Typer application, used for help, completion, errors and whatever ``quick.py`` cannot parse."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer
from typer.core import TyperArgument, TyperGroup
from typer.main import get_command, get_group

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.aliases import get_aliases, resolve_alias
from blixard.cli.parsing.catalogue import COMMANDS, HELP, IN_SHORT_HELP, load_group
from blixard.cli.parsing.grammar import examples
from blixard.cli.parsing.typer_tree import PLAIN, to_typer

if TYPE_CHECKING:
    # Typer vendors Click and does not export these names publicly.
    from typer._click import Command, Context, HelpFormatter
    from typer._click.shell_completion import CompletionItem


def _hide_type(ctx: Context) -> None:
    del ctx


def _complete_aliases(command: Command, name: str) -> None:
    """Add a command's aliases to its completions. Typer asks for these only where no positional argument is due."""
    from typer._click.shell_completion import CompletionItem

    complete = command.shell_complete

    def shell_complete(ctx: Context, incomplete: str) -> list[CompletionItem]:
        aliases = [
            CompletionItem(alias, help=f"Alias for `{target}`.")
            for alias, target in get_aliases(name).items()
            if alias.startswith(incomplete)
        ]
        return [*complete(ctx, incomplete), *aliases]

    command.shell_complete = shell_complete  # type: ignore[method-assign]  # Typer has no hook for extra completions


class LazyGroup(TyperGroup):
    """A group that lists all commands and their summaries without importing their modules."""

    def list_commands(self, ctx: Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: Context, cmd_name: str) -> Command | None:
        if cmd_name not in COMMANDS:
            return None
        command = get_group(to_typer(load_group(cmd_name))).commands[cmd_name]
        children = getattr(command, "commands", {}).values()
        for child in children:
            # Otherwise the subcommand list truncates each summary mid-word to fit one line.
            child.short_help = child.short_help or (child.help or "").partition("\n\n")[0]
        for param in (param for each in (command, *children) for param in each.params):
            if isinstance(param, TyperArgument):
                param.display_type_rich = _hide_type  # type: ignore[method-assign]  # `ID <str>` does not help users
        if ctx.resilient_parsing:
            _complete_aliases(command, cmd_name)
        return command

    def format_options(self, ctx: Context, formatter: HelpFormatter) -> None:
        if ctx.obj.wants_all_help:
            super().format_options(ctx, formatter)
            return
        shown = [param.get_help_record(ctx) for param in self.get_params(ctx) if param.name in {"server", "help"}]
        with formatter.section("Options"):
            formatter.write_dl([*filter(None, shown), ("--help-all", "Show all options and commands.")])
        self.format_commands(ctx, formatter)

    def format_commands(self, ctx: Context, formatter: HelpFormatter) -> None:
        shown = COMMANDS if ctx.obj.wants_all_help else {name: COMMANDS[name] for name in IN_SHORT_HELP}
        for section in dict.fromkeys(row[1] for row in shown.values()):
            with formatter.section(section):
                # Pad the names to the same width so that all sections line up.
                formatter.write_dl(
                    [(name.ljust(8), text) for name, (_, where, text) in shown.items() if where == section]
                )

    def invoke(self, ctx: Context) -> object:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:  # Typer would convert this to an exit code.
            ctx.obj.was_interrupted = True
            raise

    def shell_complete(self, ctx: Context, incomplete: str) -> list[CompletionItem]:
        from typer._click.shell_completion import CompletionItem

        summaries = {name: text for name, (_, _, text) in COMMANDS.items()} | {"help": "Show help for a command."}
        found = [CompletionItem(name, help=text) for name, text in summaries.items() if name.startswith(incomplete)]
        return [*found, *super(TyperGroup, self).shell_complete(ctx, incomplete)]

    def resolve_command(self, ctx: Context, args: list[str]) -> tuple[str | None, Command | None, list[str]]:
        if ctx.resilient_parsing:  # Completion arguments come from the environment, so aliases are not resolved yet.
            args = resolve_alias(args[1:] if args[:1] == ["help"] else args)
            if not args or args[0] not in COMMANDS:
                return None, None, args
        if args and args[0] not in COMMANDS and not args[0].startswith("-"):
            raise unknown_command_error(args[0])
        return super().resolve_command(ctx, args)


# Equivalent command names in container and service tools.
_SUGGESTIONS = {
    **dict.fromkeys(("list", "ls", "ps"), "jobs"),
    **dict.fromkeys(("batches", "batch"), "maps"),
    **dict.fromkeys(("kill", "stop"), "cancel"),
    "start": "serve",
}


def unknown_command_error(name: str) -> Exception:
    """Return the error for an unknown command, with a hint if it looks like a typo or a file to run."""
    import difflib

    from blixard.errors import InvalidRequest

    transposed = [command for command in COMMANDS if sorted(command) == sorted(name)]
    close = _SUGGESTIONS.get(name) or next(iter(transposed or difflib.get_close_matches(name, COMMANDS, n=1)), None)
    hint = f"did you mean `blixard {close}`?" if close else "run `blixard --help-all` to list all commands"
    if name.endswith((".py", ".wasm")) or ".py:" in name:
        hint = f"did you mean `blixard run {name}`?"
    return InvalidRequest(f"unknown command {name!r}", field="command", hint=hint)


def _show_version(value: bool) -> None:
    if value:
        from blixard.cli.output import print_version

        print_version()
        raise typer.Exit


def global_options(
    ctx: typer.Context,
    server: Annotated[
        list[str] | None,
        typer.Option(
            metavar="URL",
            help="Server to connect to. Repeat for each node of a cluster.",
        ),
    ] = None,
    data_dir: Annotated[
        str | None, typer.Option(metavar="DIR", help="Directory for jobs, results and logs in embedded mode.")
    ] = None,
    namespace: Annotated[str | None, typer.Option(metavar="NAME", help="Namespace to use.")] = None,
    config: Annotated[str | None, typer.Option(metavar="FILE", help="Configuration file to use.")] = None,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Print more detail, including tracebacks of internal errors.")
    ] = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only results and errors.")] = False,
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    """Store the global options for the commands."""
    invocation: Invocation = ctx.obj
    invocation.set_global_options(
        server=server, data_dir=data_dir, config=config, verbose=verbose, quiet=quiet, namespace=namespace
    )


def build_root() -> TyperGroup:
    app = typer.Typer(cls=LazyGroup, rich_markup_mode=PLAIN, no_args_is_help=True, pretty_exceptions_enable=False)
    app.callback(
        help=HELP,
        epilog=examples(
            "run hello.py -- --n 3             run a script as a durable job",
            "run -- ls -l                      run a command",
            "map facts.py:measure files.txt    call a function once per line",
            "help run                          show help for a command",
        ),
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    )(global_options)
    root = get_command(app)
    assert isinstance(root, TyperGroup)
    return root
