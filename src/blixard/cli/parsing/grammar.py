"""Declarations of commands, options and arguments. ``click_commands.py`` builds the parser from them."""

from __future__ import annotations

import enum
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Protocol, TypeVar, get_type_hints

import msgspec

lazy from blixard.cli.invocation import Invocation

TAIL = "blixard.tail"
"""Key in ``Context.meta`` for the arguments after ``--``, if present."""
ARGUMENTS = "blixard.arguments"
"""Key in ``Context.meta`` for the program's raw arguments."""
ATTACHED = "[="
"""Metavar prefix of an option whose value is optional.

The value defaults to the empty string and must be attached with ``=``; the next argument is never consumed.
"""
F = TypeVar("F", bound=Callable[..., object])


class Context(Protocol):
    """A command's context. ``obj`` is the ``Invocation``, and ``args`` holds the unconsumed arguments."""

    obj: Invocation
    # Values can be of any type, as in Click's context.
    meta: dict[str, Any]
    args: list[str]
    invoked_subcommand: str | None


class CompletionContext(Protocol):
    """Context of a shell completion."""

    def find_root(self) -> Any: ...


Suggestions = list[tuple[str, str]]
"""Pairs of a word and its description."""
Completer = Callable[[CompletionContext, str], Suggestions]


class Shape(enum.Enum):
    """How a command parses its arguments and formats its help."""

    PLAIN = enum.auto()
    SECTIONED = enum.auto()
    """Has many options, which the help groups by ``Parameter.heading``."""
    WORDS = enum.auto()
    """Like ``SECTIONED``, but arguments after ``--`` are for the program to run and go to ``Context.meta[TAIL]``."""


class Parameter(msgspec.Struct):
    """An option or a positional argument. Its type and default are those of the function's parameter."""

    is_option: bool
    flags: tuple[str, ...]
    help: str
    metavar: str | None = None
    min: float | None = None
    max: float | None = None
    autocompletion: Completer | None = None
    heading: str | None = None
    """The section of --help-all that lists the option."""


def option(*flags: str, **fields: Any) -> Parameter:  # Forwarded to Parameter.
    """Declare an option in a parameter annotation. ``flags`` are its flags, by default derived from the name."""
    return Parameter(True, flags, **fields)


def argument(**fields: Any) -> Parameter:  # Forwarded to Parameter.
    """Declare a positional argument in a parameter annotation."""
    return Parameter(False, (), **fields)


MAX_RESULTS = ("--max-results", "--limit")
"""The flags for the number of rows that a command lists."""
Json = Annotated[bool, option("--json", help="Print JSON.")]


class Command(msgspec.Struct):
    """A declared command. If ``name`` is None, the function's name is used."""

    function: Callable[..., object]
    name: str | None
    shape: Shape
    click_kwargs: dict[str, Any]
    filters: tuple[str, ...] = ()
    """The parameters that select what the command changes. Conflicting values for one of them are an error."""
    is_listing: bool = False
    """Whether conflicting values are always an error. Elsewhere, a later option overrides that of a wrapper script."""


class CommandGroup:
    """A set of commands and nested groups. ``click_kwargs`` holds keyword arguments for Click."""

    def __init__(self, **click_kwargs: Any) -> None:  # Forwarded to click.Group.
        self.click_kwargs = click_kwargs
        self.commands: list[Command] = []
        self.groups: dict[str, CommandGroup] = {}
        self.group_callback: Command | None = None
        """Callback that runs before each command in the group."""

    def command(
        self,
        name: str | None = None,
        *,
        shape: Shape = Shape.PLAIN,
        filters: tuple[str, ...] = (),
        is_listing: bool = False,
        **click_kwargs: Any,
    ) -> Callable[[F], F]:
        """Declare a command."""

        def register(function: F) -> F:
            self.commands.append(Command(function, name, shape, click_kwargs, filters, is_listing))
            return function

        return register

    def callback(self, *, is_listing: bool = False, **click_kwargs: Any) -> Callable[[F], F]:
        """Declare the function that runs before each command."""

        def register(function: F) -> F:
            self.group_callback = Command(function, None, Shape.PLAIN, click_kwargs, is_listing=is_listing)
            return function

        return register

    def add_group(self, group: CommandGroup, name: str) -> None:
        self.groups[name] = group

    def find(self, name: str) -> Command | None:
        """Return the command with this name, or None if there is none or the name refers to a group."""
        return next((item for item in self.commands if (item.name or command_name(item.function)) == name), None)


def replace_parameter(
    command: Callable[..., object],
    name: str,
    options: Mapping[str, inspect.Parameter],
    make: Callable[[dict[str, Any]], object],
) -> Callable[..., Any]:  # Command signatures vary.
    """Wrap ``command``, replacing its parameter ``name`` with ``options``. ``make`` combines their values into one."""
    declared: list[inspect.Parameter] = []
    for parameter in inspect.signature(command, eval_str=True).parameters.values():
        declared += options.values() if parameter.name == name else [parameter]
    parameters = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in declared]

    @functools.wraps(command)
    def wrapper(**kwargs: Any) -> object:
        values = {key: kwargs.pop(parameter.name) for key, parameter in options.items()}
        return command(**kwargs, **{name: make(values)})

    wrapper.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # read by inspect
    wrapper.__annotations__ = {p.name: p.annotation for p in parameters}
    return wrapper


def expand_struct(name: str, kind: type[msgspec.Struct]) -> Callable[[Callable[..., object]], Callable[..., Any]]:
    """Return a decorator that expands the struct parameter ``name`` into one option per annotated field."""
    hints = get_type_hints(kind, include_extras=True)
    options = {
        field.name: inspect.Parameter(
            field.name, inspect.Parameter.KEYWORD_ONLY, default=field.default, annotation=hints[field.name]
        )
        for field in msgspec.structs.fields(kind)
    }
    return lambda command: replace_parameter(command, name, options, lambda values: kind(**values))


def command_name(function: Callable[..., object]) -> str:
    """Return the default name of the command that a function implements."""
    return function.__name__.lower().replace("_", "-")


def examples(*lines: str) -> str:
    """Return the examples section of a help text, marked so that it is not rewrapped."""
    return "\n".join(["\b", "Examples:", *(f"  blixard {line}" for line in lines)])
