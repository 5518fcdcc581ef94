"""`blixard function`: pause and resume the jobs of one name."""

from __future__ import annotations

import shlex
from typing import Annotated

from blixard.cli.output import format_time, note, print_list, print_result
from blixard.cli.parsing.completion import complete_job_names, complete_paused_functions
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples
lazy from blixard.protocol.limits import PausedFunction

app = CommandGroup()

group = CommandGroup(no_args_is_help=True, help="Pause and resume the jobs of one function.")
app.add_group(group, "function")
NAME_HELP = "Name of the jobs, as `blixard jobs` shows it."


@group.command(
    help="Pause a function in every queue, on all nodes. Its jobs are still accepted, but none starts. Running jobs "
    "and other functions continue. If the function also runs under names that the pause does not hold, they are "
    "listed.",
    epilog=examples("function pause shop.send_mail"),
)
def pause(
    ctx: Context,
    name: Annotated[str, argument(metavar="NAME", help=NAME_HELP, autocompletion=complete_job_names)],
    as_json: Json = False,
) -> int:
    view = ctx.obj.call(lambda client: client.functions.pause(name))
    print_result(view, f"{view.name}\tpaused since {format_time(view.paused_at)}", as_json=as_json)
    if not as_json:
        _print_other_names([view])
    return 0


@group.command(help="Resume a paused function.", epilog=examples("function resume shop.send_mail"))
def resume(
    ctx: Context,
    name: Annotated[str, argument(metavar="NAME", help=NAME_HELP, autocompletion=complete_paused_functions)],
) -> int:
    ctx.obj.call(lambda client: client.functions.resume(name))
    if not ctx.obj.quiet:
        note(f"resumed function {name}")
    return 0


@group.command(help="List the paused functions.", epilog=examples("function paused", "function paused --json"))
def paused(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.functions.paused())
    rows = [(view.name, format_time(view.paused_at)) for view in found]
    print_list(found, ("NAME", "PAUSED"), rows, as_json=as_json, empty="no function is paused")
    if not as_json:
        _print_other_names(found)
    return 0


def _print_other_names(pauses: list[PausedFunction]) -> None:
    for view in pauses:
        for sentence in view.describe_other_names():
            note(sentence)
        if view.not_held:
            note(f"To hold them, pause each name: blixard function pause {shlex.quote(view.not_held[0])}")
