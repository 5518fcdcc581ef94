"""Decides whether the command line has changed an option of ``argparse``, from the call that declares the option."""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Sequence
from typing import NamedTuple

_UNKNOWN = object()
_IMPLIED_DEFAULTS: dict[object, object] = {None: None, "store_true": False, "store_false": True}


class ParsedOption(NamedTuple):
    """An option or a positional argument, which has no flags. ``name`` is its attribute in the parsed namespace."""

    name: str
    flags: tuple[str, ...]
    default: object

    @classmethod
    def read(cls, call: ast.Call) -> ParsedOption | None:
        """Return the option of a call to ``add_argument``, or None if its names are computed."""
        names = [_evaluate(argument) for argument in call.args]
        words = [name for name in names if isinstance(name, str)]
        if not words or len(words) < len(names):
            return None
        keywords = {keyword.arg: _evaluate(keyword.value) for keyword in call.keywords}
        flags = tuple(word for word in words if word.startswith("-"))
        longest = next((flag for flag in flags if flag.startswith("--")), words[0])
        name = keywords.get("dest", longest.lstrip("-").replace("-", "_") if flags else longest)
        default = keywords.get("default", _IMPLIED_DEFAULTS.get(keywords.get("action"), _UNKNOWN))
        return cls(name, flags, default) if isinstance(name, str) else None

    def is_changed(self, value: object, words: Sequence[str]) -> bool:
        """Return whether the command line ``words`` may have given the option a ``value`` other than its default."""
        is_given = not self.flags or any(_may_select(word, flag) for word in words for flag in self.flags)
        # argparse converts a default that is a string, as it converts the command line.
        return is_given and value != self.default and str(value) != self.default


def _may_select(word: str, flag: str) -> bool:
    """Match as argparse does, which accepts ``--ep=3``, ``--no-cache``, ``-e3`` and ``-ve``."""
    name = word.partition("=")[0]
    if not name.startswith("-") or not name.strip("-"):
        return False
    if name.startswith("--"):
        return flag.startswith(name) or f"--no-{flag[2:]}".startswith(name)
    return flag.startswith(name) or (len(flag) == len("-e") and flag[1] in word)


def _evaluate(node: ast.expr) -> object:
    with contextlib.suppress(ValueError, TypeError):
        return ast.literal_eval(node)
    return _UNKNOWN
