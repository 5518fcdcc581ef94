"""A fast parser for simple command lines. Anything else falls back to Typer.

Typer takes a third of a second to import, inspect types and validate values. It still handles help, completion and
errors, so that their text is not duplicated.
"""

from __future__ import annotations

import enum
import inspect
import os
import re
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Union, get_args, get_origin

import msgspec

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.catalogue import COMMANDS, GLOBAL_OPTIONS, load_group
from blixard.cli.parsing.grammar import ATTACHED, HEAD, TAIL, Command, Context, Parameter, Shape

_KNOWN = frozenset({"metavar", "help", "show_default", "min", "max", "rich_help_panel", "autocompletion"})
"""The parameter settings that this parser understands. Commands that use others fall back to Typer."""
_INTEGER = re.compile(r"-?[0-9]{1,18}", re.ASCII)
_NUMBER = re.compile(r"-?[0-9]{1,15}(\.[0-9]{1,15})?", re.ASCII)


class NeedsTyper(Exception):
    """Raised when a command line must be parsed by Typer."""


class FastContext:
    """The ``Context`` of a command that was parsed without Typer."""

    def __init__(self, obj: Invocation) -> None:
        self.obj = obj
        self.meta: dict[str, Any] = {}
        self.args: list[str] = []
        self.invoked_subcommand: str | None = None


class Slot(msgspec.Struct):
    """A command parameter and the values supplied for it."""

    name: str
    value_type: Any
    parameter: Parameter
    default: object
    is_list: bool
    supplied: list[object] = []


Run = Callable[[], object]


def parse_command_line(arguments: Sequence[str], invocation: Invocation) -> Run | None:
    """Return a callable that runs the command, or None if Typer must parse the arguments.

    On success, the global options are stored in ``invocation``.
    """
    if "_BLIXARD_COMPLETE" in os.environ:  # a shell completion request
        return None
    try:
        argv = list(arguments)
        supplied = _pop_global_options(argv)
        command = _pop_command(argv)
        context = FastContext(invocation)
        call = _bind(command, argv, context)
    except NeedsTyper:
        return None
    invocation.set_global_options(**supplied)
    return call


def _pop_global_options(argv: list[str]) -> dict[str, Any]:
    """Remove the global options from the front of ``argv`` and return them."""
    values: dict[str, Any] = {"server": [], "data_dir": None, "config": None, "namespace": None}
    values |= {"verbose": False, "quiet": False}
    switches = {"--verbose": "verbose", "-v": "verbose", "--quiet": "quiet", "-q": "quiet"}
    while argv and argv[0].startswith("-"):
        flag, has_value, value = argv.pop(0).partition("=")
        if flag in switches and not has_value:
            values[switches[flag]] = True
            continue
        name = GLOBAL_OPTIONS.get(flag)
        if name is None:
            raise NeedsTyper
        value = _validate_text(value if has_value else _pop_argument(argv))
        if name == "server":
            values[name].append(value)
        else:
            values[name] = value
    return values


def _pop_command(argv: list[str]) -> Command:
    """Remove the command's name from the front of ``argv`` and return the command."""
    if not argv or argv[0] not in COMMANDS:
        raise NeedsTyper
    name = argv.pop(0)
    group = load_group(name)
    while inner := group.groups.get(name):
        if inner.group_callback is not None or not argv:
            raise NeedsTyper
        group, name = inner, argv.pop(0)
    command = group.find(name)
    # Lines with extra arguments go to Typer anyway.
    if command is None or set(command.typer_kwargs.get("context_settings", ())) - {"allow_extra_args"}:
        raise NeedsTyper
    return command


def _bind(command: Command, argv: list[str], context: FastContext) -> Run:
    """Return a callable that invokes the command with the arguments in ``argv``."""
    if command.shape is Shape.WORDS and "--" in argv:
        cut = argv.index("--")
        context.meta[TAIL] = argv[cut + 1 :]
        argv = argv[:cut]
    context.meta[HEAD] = list(argv)
    values: dict[str, object] = {}
    slots: list[Slot] = []
    for item in inspect.signature(command.function, eval_str=True).parameters.values():
        if item.annotation is Context:
            values[item.name] = context
        else:
            slots.append(_make_slot(item))
    _fill_slots(slots, argv)
    values |= {slot.name: _get_value(slot) for slot in slots}
    return lambda: command.function(**values)


def _make_slot(item: inspect.Parameter) -> Slot:
    value_type, *metadata = get_args(item.annotation)
    if len(metadata) != 1 or not isinstance(metadata[0], Parameter) or not _KNOWN.issuperset(metadata[0].typer_kwargs):
        raise NeedsTyper
    if get_origin(value_type) in (Union, types.UnionType):
        value_type = next(part for part in get_args(value_type) if part is not type(None))
    is_list = get_origin(value_type) is list
    return Slot(item.name, get_args(value_type)[0] if is_list else value_type, metadata[0], item.default, is_list)


def _fill_slots(slots: Sequence[Slot], argv: list[str]) -> None:
    """Assign the command-line arguments to the parameters."""
    flags: dict[str, tuple[Slot, bool]] = {}
    for slot in slots:
        if slot.parameter.is_option:
            flags |= _map_flags(slot)
    rest: list[str] = []
    while argv:
        arg = argv.pop(0)
        if not arg.startswith("-") or arg == "-":
            rest.append(arg)
            continue
        flag, has_value, value = arg.partition("=")
        if flag not in flags or (has_value and not flag.startswith("--")):
            raise NeedsTyper
        slot, is_on = flags[flag]
        if slot.value_type is not bool:
            value_is_optional = slot.parameter.typer_kwargs.get("metavar", "").startswith(ATTACHED)
            slot.supplied.append(
                _convert_argument(slot, value if has_value or value_is_optional else _pop_argument(argv))
            )
        elif has_value:
            raise NeedsTyper
        else:
            slot.supplied.append(is_on)
    _assign_positionals([slot for slot in slots if not slot.parameter.is_option], rest)


def _map_flags(slot: Slot) -> Mapping[str, tuple[Slot, bool]]:
    """Map each flag of an option to its slot and to whether the flag turns the option on."""
    dashed = slot.name.replace("_", "-")
    names = slot.parameter.flags or (f"--{dashed}/--no-{dashed}" if slot.value_type is bool else f"--{dashed}",)
    parts = [name.partition("/") for name in names]
    return {on: (slot, True) for on, _, _ in parts} | {off: (slot, False) for _, _, off in parts if off}


def _assign_positionals(slots: Sequence[Slot], rest: Sequence[str]) -> None:
    """Assign one value to each positional parameter. A list, which must come last, takes the remainder."""
    if any(slot.is_list for slot in slots[:-1]):
        raise NeedsTyper
    left = list(rest)
    for slot in slots:
        count = len(left) if slot.is_list else 1
        slot.supplied = [_convert_argument(slot, arg) for arg in left[:count]]
        del left[:count]
    if left:
        raise NeedsTyper


def _get_value(slot: Slot) -> object:
    if slot.supplied:
        return slot.supplied if slot.is_list else slot.supplied[-1]
    if slot.default is inspect.Parameter.empty:
        raise NeedsTyper
    return slot.default


def _pop_argument(argv: list[str]) -> str:
    # If the next argument looks like an option, the value may be missing. Let Typer decide.
    if not argv or argv[0].startswith("-"):
        raise NeedsTyper
    return argv.pop(0)


def _convert_argument(slot: Slot, arg: str) -> object:
    """Convert an argument to the parameter's type."""
    typer_kwargs = slot.parameter.typer_kwargs
    if slot.value_type is str:
        return _validate_text(arg)
    if (
        isinstance(slot.value_type, type)
        and issubclass(slot.value_type, enum.Enum)
        and arg in slot.value_type._value2member_map_
    ):
        return slot.value_type(arg)
    pattern = {int: _INTEGER, float: _NUMBER}.get(slot.value_type)
    if pattern is None or not pattern.fullmatch(arg):
        raise NeedsTyper
    number = slot.value_type(arg)
    if not typer_kwargs.get("min", number) <= number <= typer_kwargs.get("max", number):
        raise NeedsTyper
    return number


def _validate_text(arg: str) -> str:
    try:
        arg.encode()
    except UnicodeEncodeError as error:  # Typer reports arguments that are not UTF-8.
        raise NeedsTyper from error
    return arg
