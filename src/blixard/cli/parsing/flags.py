"""Command-line flags for the options in ``domain/rules/options.py``, and parsers for their values."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Annotated, Any

from blixard.cli.parsing.grammar import option
from blixard.cli.parsing.quantities import (
    parse_amounts,
    parse_labels,
    parse_limits,
    parse_megabytes,
    parse_seconds,
    parse_share,
    parse_switch,
    parse_unique_items,
)
from blixard.domain.rules.options import OPTIONS, Form, OptionFlag
from blixard.domain.spec import WHOLE_NUMBERS

FLAGS: Mapping[str, OptionFlag] = MappingProxyType(
    {name: option.flag for name, option in OPTIONS.items() if option.flag is not None}
)
"""Flags keyed by option name."""
# Value types vary by form, hence Any. The flags have already validated the values.
_READERS: Mapping[Form, Callable[[Any, str], object]] = MappingProxyType(
    {
        Form.TIME: parse_seconds,
        Form.SIZE: parse_megabytes,
        Form.SHARE: parse_share,
        Form.WORDS: parse_unique_items,
        Form.LABELS: parse_labels,
        Form.AMOUNTS: parse_amounts,
        Form.LIMITS: parse_limits,
        Form.SWITCH: parse_switch,
    }
)
_PREFERRED_FLAGS = {"share": "--fair-share", "limits": "--use-limit"}
"""Unambiguous spellings of flags whose short name has another meaning in other commands. Both are accepted."""
_REPEATABLE = frozenset((Form.WORDS, Form.LABELS, Form.AMOUNTS, Form.LIMITS))


def parameter_name(name: str) -> str:
    """Return the parameter name of a flag."""
    return FLAGS[name].name or name


def flag_names(name: str) -> tuple[str, ...]:
    """Return the spellings of an option's flag, the preferred one first."""
    flag = f"--{parameter_name(name).replace('_', '-')}"
    return (_PREFERRED_FLAGS[name], flag) if name in _PREFERRED_FLAGS else (flag,)


def declare_flags(heading: str | None) -> Iterator[tuple[str, inspect.Parameter]]:
    """Yield the options of a help section, with the parameters that declare them."""
    for name, flag in FLAGS.items():
        if flag.heading == heading:
            declaration = option(*flag_names(name), metavar=flag.metavar or None, help=flag.help, heading=heading)
            yield (
                name,
                inspect.Parameter(
                    parameter_name(name),
                    inspect.Parameter.KEYWORD_ONLY,
                    default=None,
                    annotation=Annotated[_value_type(flag), declaration],
                ),
            )


# Returns a union of types, hence Any.
def _value_type(flag: OptionFlag) -> Any:
    if flag.choices is not None:
        return flag.choices | None
    if flag.form in _REPEATABLE:
        return list[str] | None
    return {Form.NUMBER: float, Form.WHOLE: int, Form.BOOLEAN: bool}.get(flag.form, str) | None


def read_flags(raw_values: Mapping[str, object]) -> dict[str, object]:
    """Parse the values of the given flags. Raises ``InvalidRequest``, naming the flag."""
    values = dict(raw_values)
    for name, value in raw_values.items():
        flag = flag_names(name)[0]
        if read := _READERS.get(FLAGS[name].form):
            values[name] = read(value, flag)
        elif FLAGS[name].form is Form.WHOLE and isinstance(value, int):
            WHOLE_NUMBERS[name].check(flag, value)
    return values
