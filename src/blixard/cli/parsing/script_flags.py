"""Refuse a flag between a script's name and ``--``, which could be meant for the script or for Blixard."""

from __future__ import annotations

import itertools
import shlex
from pathlib import Path

import click

from blixard.cli.parsing.grammar import ARGUMENTS, ATTACHED
from blixard.errors import InvalidRequest
lazy from blixard.cli.run.target import is_script


def check_script_flags(ctx: click.Context, args: list[str]) -> None:
    """Raise ``InvalidRequest``, with both corrected commands, if one of the command's flags follows a script."""
    params = ctx.command.get_params(ctx)
    positional = [param.human_readable_name for param in params if isinstance(param, click.Argument)]
    if "TARGET" not in positional:
        return
    end = args.index("--") if "--" in args else len(args)
    options = {flag: param for param in params if isinstance(param, click.Option) for flag in _list_flags(param)}
    groups = _group(args[:end], options)
    places = [index for index, group in enumerate(groups) if not group[0].startswith("-")]
    if len(places) <= positional.index("TARGET"):
        return
    place = places[positional.index("TARGET")]
    before, (script,), after = _join(groups[:place]), groups[place], groups[place + 1 :]
    ours = [group for group in after if group[0].partition("=")[0] in options]

    if not ours or not is_script(script):
        return
    tail = args[end + 1 :]
    # The lines of a transaction have no command name.
    start = [*(["blixard", *ctx.meta[ARGUMENTS][: -len(args)]] if ctx.parent else []), *before]
    rest = [*_join([group for group in after if group not in ours]), *tail]
    for_blixard = [*start, *_join(ours), script, *(["--", *rest] if rest else [])]
    for_script = [*start, script, "--", *_join(after), *tail]
    flag, name = ours[0][0].partition("=")[0], Path(script).name
    raise InvalidRequest(
        f"{flag} is ambiguous after {name}: it may be an option of Blixard or of {name}",
        field=flag,
        hint=f"for Blixard: {shlex.join(for_blixard)}; for {name}: {shlex.join(for_script)}",
    )


def _list_flags(option: click.Option) -> list[str]:
    return [*option.opts, *option.secondary_opts]


def _group(args: list[str], options: dict[str, click.Option]) -> list[list[str]]:
    """Split the arguments into single words and pairs of a flag and its value."""
    groups, words = [], iter(args)
    for word in words:
        option = options.get(word)
        takes_value = option is not None and not option.is_flag and not str(option.metavar).startswith(ATTACHED)
        groups.append([word, *itertools.islice(words, int(takes_value))])
    return groups


def _join(groups: list[list[str]]) -> list[str]:
    return [word for group in groups for word in group]
