"""Build Click's options and arguments from the annotated parameters of a command's function."""

from __future__ import annotations

import enum
import functools
import inspect
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, get_args, get_origin

import click
lazy from click.shell_completion import CompletionItem

from blixard.cli.parsing.grammar import Completer, Parameter
from blixard.system.local_paths import parse_local_path
lazy from blixard.cli.empty_values import refuse_empty_path


class Option(click.Option):
    """An option that --help-all may list under a heading of its own, and that can notice conflicting values."""

    heading: str | None = None
    on_conflict: Callable[[str], None] | None = None
    """Called with the flag if this option takes one value and got different ones."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:  # Click's versions name the parser differently.
        if self.on_conflict is None:
            super().add_to_parser(parser, ctx)
        else:
            parser.add_option(obj=self, opts=self.opts, dest=self.name, action="append")

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        name = str(self.name)
        if self.on_conflict is not None and name in opts:
            values = opts[name]
            if len(set(values)) > 1 and not ctx.resilient_parsing:
                self.on_conflict(self.opts[0])
            opts = {**opts, name: values[-1]}
        return super().handle_parse_result(ctx, opts, args)


class Argument(click.Argument):
    """A positional argument with a description, which Click supports only since version 8.5."""

    description = ""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str]:
        return self.human_readable_name, self.description

    def get_usage_pieces(self, ctx: click.Context) -> list[str]:
        name = self.human_readable_name.strip("[].")
        usage = name if self.required else f"[{name}]"
        return [usage if self.nargs == 1 else f"{usage}..."]


class Number(click.ParamType):  # type: ignore[type-arg]  # not generic in Click 8.1
    """An integer or a float within optional bounds. An integer may be written as ``3.0``."""

    name = "number"

    def __init__(self, python_type: type[int | float], minimum: float | None, maximum: float | None) -> None:
        self.python_type = python_type
        self._minimum = minimum
        self._maximum = maximum

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        text = str(value).strip()
        try:
            number = int(re.sub(r"\.0+$", "", text)) if self.python_type is int else float(text)
        except ValueError:
            self.fail("expected a whole number" if self.python_type is int else "expected a number", param, ctx)
        if self._minimum is not None and number < self._minimum:
            self.fail(f"must be at least {self._minimum}", param, ctx)
        if self._maximum is not None and number > self._maximum:
            self.fail(f"must be at most {self._maximum}", param, ctx)
        return number


class LocalPath(click.Path):
    """A path on this host. A URL is rejected, and so is an empty value, which ``Path`` would read as ``.``."""

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Path:
        if value == "" and param is not None and ctx is not None and not ctx.resilient_parsing:
            refuse_empty_path("", param.opts[0] if isinstance(param, Option) else param.human_readable_name)
        super().convert(value, param, ctx)
        path = parse_local_path(value)
        # Path drops the ./ that tells ./name:x from a remote location.
        return path.absolute() if re.match(r"\./[^/]*:", os.fspath(value)) else path


class EnumChoice(click.Choice):  # type: ignore[type-arg]  # not generic in Click 8.1
    """A member of an enum, selected by its value. Click would select it by its name."""

    def __init__(self, python_type: type[enum.Enum]) -> None:
        super().__init__([member.value for member in python_type])
        self.python_type = python_type

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> enum.Enum:
        if isinstance(value, self.python_type):
            return value
        return self.python_type(super().convert(value, param, ctx))


def build_parameter(parameter: inspect.Parameter) -> click.Parameter:
    """Return the option or argument that a function's parameter declares in its annotation."""
    value_type, declared = get_args(parameter.annotation)
    if type(None) in get_args(value_type):
        value_type = get_args(value_type)[0]
    is_list = get_origin(value_type) is list
    if is_list:
        value_type = get_args(value_type)[0]

    is_required = parameter.default is parameter.empty
    settings: dict[str, Any] = {"metavar": declared.metavar, "required": is_required}  # Click's keyword arguments
    if not is_required and parameter.default is not None:
        settings["default"] = parameter.default
    if value_type is bool:
        settings["is_flag"] = True
    else:
        settings["type"] = _build_type(value_type, declared)
    if declared.autocompletion is not None:
        settings["shell_complete"] = functools.partial(_complete, declared.autocompletion)

    description = _describe(declared, parameter.default)
    if not declared.is_option:
        argument = Argument([parameter.name], nargs=-1 if is_list else 1, **settings)
        argument.description = description
        return argument
    dashed = parameter.name.replace("_", "-")
    derived_flag = f"--{dashed}/--no-{dashed}" if value_type is bool else f"--{dashed}"
    flags = declared.flags or (derived_flag,)
    option = Option([*flags, parameter.name], multiple=is_list, help=description, **settings)
    option.heading = declared.heading
    return option


def _build_type(value_type: type, declared: Parameter) -> object:
    if issubclass(value_type, enum.Enum):
        return EnumChoice(value_type)
    if issubclass(value_type, int | float):
        return Number(value_type, declared.min, declared.max)
    if value_type is Path:
        return LocalPath(path_type=Path)
    return value_type


def _describe(declared: Parameter, default: object) -> str:
    """Return a parameter's help, followed by its default and its bounds."""
    notes = []
    if default not in (inspect.Parameter.empty, None, "") and not isinstance(default, bool):
        notes.append(f"default: {default}")
    if declared.max is not None:
        notes.append(f"x<={declared.max}" if declared.min is None else f"{declared.min}<=x<={declared.max}")
    elif declared.min is not None:
        notes.append(f"x>={declared.min}")
    if default is inspect.Parameter.empty and not declared.is_option:  # Click marks required options itself.
        notes.append("required")
    return f"{declared.help}  [{'; '.join(notes)}]" if notes else declared.help


def _complete(completer: Completer, ctx: click.Context, _: click.Parameter, incomplete: str) -> list[CompletionItem]:
    return [CompletionItem(word, help=description) for word, description in completer(ctx, incomplete)]
