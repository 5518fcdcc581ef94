"""Command aliases. They are expanded before parsing, so that the parser sees only the canonical spelling."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from blixard.cli.parsing.catalogue import GLOBAL_OPTIONS, HELP_ALL

_ADDED = ("schedule", "trigger", "webhook", "namespace", "member")
ALIASES: dict[str, str] = {
    **{f"{noun}{ending} list": f"{noun}s" for noun in ("job", "map", "worker", "vm") for ending in ("", "s")},
    **{f"{name} list": name for name in ("problems", "events")},
    **{f"{name} create": f"{name} add" for name in _ADDED},
    **{f"{name} create": f"{name} set" for name in ("secret", "limit", "quota")},
    **{f"{name} delete": f"{name} remove" for name in (*_ADDED, "secret", "limit")},
    "job show": "job",
    "jobs show": "job",
    "cluster create": "cluster init",
    "cluster show": "cluster status",
    "config list": "config show",
    "image create": "image build",
    "quota show": "quota list",
    "sandbox remove": "sandbox delete",
    "token delete": "token revoke",
    "vm delete": "vm stop",
}


def expand_aliases(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with an alias or ``help COMMAND`` replaced by its canonical spelling."""
    start = 0
    while start < len(arguments) and arguments[start].startswith("-"):
        start += 2 if arguments[start] in GLOBAL_OPTIONS else 1
    argv = list(arguments[start:])
    if argv[:1] == ["help"]:
        # Keep only the command's name. An option or `--` could consume the help flag, and the command would run.
        name = takewhile(lambda arg: not arg.startswith("-"), argv[1:3])
        argv = [*name, HELP_ALL if HELP_ALL in argv else "--help"]
    return [*arguments[:start], *(argv if _may_be_job_id(argv) else resolve_alias(argv))]


def resolve_alias(argv: Sequence[str]) -> list[str]:
    """Return arguments that start with a command's name, with an alias replaced by its canonical spelling."""
    target = ALIASES.get(" ".join(argv[:2]))
    return list(argv) if target is None else [*target.split(), *argv[2:]]


def get_aliases(command: str) -> dict[str, str]:
    """Return the aliases that can follow ``command``, mapped to their canonical spellings."""
    return {alias.split()[1]: target for alias, target in ALIASES.items() if alias.split()[0] == command}


def _may_be_job_id(argv: Sequence[str]) -> bool:
    """Whether this is a complete `job ID` command. An existing job takes precedence, so the command decides."""
    return argv[:1] == ["job"] and set(argv[2:]) <= {"--json"}
