"""Notebook-style shell escapes and magics in cells: ``!ls``, ``%pip install …``, ``%cd`` and ``%%bash``."""

from __future__ import annotations

import ast
import importlib
import os
import re
import shlex
import shutil
import string
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

_MAGIC_LINE = re.compile(r"(\s*(?:[\w, ]+=\s*(?=!))?)([!%].*)")
_NAME = re.compile(r"\$(?P<escape>\$?)(?P<name>[A-Za-z_]\w*)(?=(?:[^']*'[^']*')*[^']*$)")
"""Matches ``$name`` outside single quotes, where a shell would also expand it."""
MAGICS = "!command, %pip, %cd, %matplotlib, %%bash or %%kernel"


def dedent(code: str) -> str:
    """Remove the first statement's indentation from every line that has it. Lines in strings may have less."""
    first = next((line for line in code.split("\n") if line.strip() and not line.lstrip().startswith("#")), "")
    indent = first[: len(first) - len(first.lstrip(" \t"))]
    return re.sub(f"(?m)^{indent}", "", code) if indent else code


def translate(code: str, name: str) -> ast.Module:
    """Parse a cell, translating commands like ``!ls`` and ``%pip`` into ``run_magic`` calls. May raise ``SyntaxError``.

    ``found = !ls`` captures the command's output lines. A line counts as a command only if Python fails to parse it,
    because ``!`` and ``%`` can also start a line in a multiline string or expression.
    """
    if code.lstrip().startswith("%%"):
        cell = code.lstrip()
        if kernel := re.fullmatch(r"%%kernel\b([^\n]*)\n?(.*)", cell, re.DOTALL):
            return ast.parse(f"__kernel__({kernel[1].strip()!r}, {kernel[2]!r})", name)
        _check_magic(cell.partition("\n")[0], name, 1)
        return ast.parse(f"__magic__({cell!r})", name)
    lines = code.split("\n")
    while True:
        try:
            return ast.parse("\n".join(lines), name)
        except SyntaxError as found:
            error = found.with_traceback(None)  # the parser's frames are of no use to the user
        index = (error.lineno or 0) - 1
        match = _MAGIC_LINE.fullmatch(lines[index]) if 0 <= index < len(lines) else None
        if match is None:
            raise error
        start, line = match.groups()
        _check_magic(line, name, index + 1)
        lines[index] = f"{start}__magic__({line!r}, {bool(start.strip())})"


def _check_magic(line: str, name: str, number: int) -> None:
    word = line.split(maxsplit=1)[0]
    if not line.startswith("!") and word not in ("%pip", "%cd", "%matplotlib", "%%bash", "%%sh"):
        raise SyntaxError(f"{word} is not supported; use {MAGICS}", (name, number, 1, line))


def run_magic(line: str, capture: bool = False) -> list[str] | None:
    """Run a shell escape or magic. Its output goes to the cell, or is returned as lines if ``capture`` is true."""
    word, _, rest = line.partition("\n" if line.startswith("%%") else " ")
    caller = sys._getframe(1)  # noqa: SLF001 -- the command can refer to the cell's variables
    variables = {**caller.f_globals, **caller.f_locals}
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    try:
        if word == "%cd":
            os.chdir(Path(interpolate(rest.strip(), variables) or "~").expanduser())
        elif word == "%pip":
            _run_shell(f"{shlex.quote(sys.executable)} -m pip {interpolate(rest, variables)}", check=True)
        elif word.startswith("%%"):
            subprocess.run([shutil.which("bash") or "/bin/sh", "-c", rest], check=True)
        elif word != "%matplotlib":
            return _run_shell(interpolate(line[1:], variables), capture=capture)
    finally:
        importlib.invalidate_caches()  # the command may have installed packages
    return None


def _run_shell(command: str, *, check: bool = False, capture: bool = False) -> list[str] | None:
    output = subprocess.PIPE if capture else None
    done = subprocess.run(["/bin/sh", "-c", command], check=check, stdout=output)
    return done.stdout.decode(errors="replace").splitlines() if capture else None


def interpolate(command: str, variables: Mapping[str, object]) -> str:
    """Interpolate ``{expression}`` and ``$name`` into a command, as notebooks do. Doubling a character escapes it.

    Braces are left unchanged if they do not contain valid expressions, as in awk programs.
    """
    try:
        return _Interpolator(variables).vformat(command, (), {})
    except Exception:  # noqa: BLE001 -- the expressions are user code
        return _interpolate_names(command, variables)


class _Interpolator(string.Formatter):
    """A formatter that evaluates the expressions in braces."""

    def __init__(self, variables: Mapping[str, object]) -> None:
        self._variables = variables

    def parse(self, format_string: str) -> Iterator[tuple[str, str | None, str | None, str | None]]:
        for text, name, form, conversion in super().parse(format_string):
            yield _interpolate_names(text, self._variables), name, form, conversion

    def get_field(self, field_name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> tuple[object, str]:
        del args, kwargs
        return eval(field_name, dict(self._variables)), field_name  # noqa: S307 -- the cell's own code


def _interpolate_names(text: str, variables: Mapping[str, object]) -> str:
    """Replace ``$name`` with the cell's variable of that name. Leave other names for the shell to expand."""

    def substitute(found: re.Match[str]) -> str:
        if found["escape"]:
            return found[0][1:]
        return str(variables[found["name"]]) if found["name"] in variables else found[0]

    return _NAME.sub(substitute, text)
