"""Parse the target of `run` and `submit`, and separate it from its arguments."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec

from blixard.client.submission import path_in_job
from blixard.domain.values.json_depth import check_depth
from blixard.errors import InvalidRequest
lazy from blixard.execution.bundling.archive import check_sizes

_MEMBER = re.compile(r"(?P<file>.+\.(?:py|wasm)):(?P<name>[^:/]*)")

_BUILTINS = {"cd", "export", "source", "."}
"""Shell builtins that users commonly put at the start of a command line."""

MAX_FIRST_LINE = 256
"""Number of bytes of a shebang line that the kernel reads."""


class TargetKind(enum.StrEnum):
    SCRIPT = "script"
    FUNCTION = "function"
    COMMAND = "command"
    WASM = "wasm"


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """What a command line asks to run.

    A script, function or Wasm module has its path in ``file`` and any function name in ``member``. A command is in
    ``arguments``, and has a ``file`` only if the job needs one, such as a shell script.
    """

    kind: TargetKind
    file: str = ""
    member: str | None = None
    arguments: tuple[object, ...] = ()
    words: tuple[str, ...] = ()
    """A function's arguments before JSON parsing."""

    @property
    def title(self) -> str:
        """The job's default name."""
        if self.kind is TargetKind.COMMAND and not self.file:
            return str(self.arguments[0]).rpartition("/")[2] or "command"
        name = Path(self.file).name
        return f"{name}:{self.member}" if self.member else name


def shell_hint(words: Sequence[str]) -> str | None:
    """Suggest `sh -c` if the program name is really shell syntax or a whole quoted command line."""
    if len(words) == 1 and " " in words[0]:
        return f"a quoted command line requires a shell: -- sh -c {shlex.quote(words[0])}"
    if words[0] in _BUILTINS or re.match(r"[A-Za-z_]\w*=", words[0]):
        return f"{words[0]} requires a shell: -- sh -c {shlex.quote(shlex.join(words))}"
    return None


def _directory_hint(directory: str, others: Sequence[str]) -> str:
    """Suggest how to run a directory. Python would run its ``__main__.py``, which usually needs its package."""
    files = sorted(path.name for path in Path(directory).glob("*.py"))
    above, _, package = directory.rpartition("/")
    if "__main__.py" in files and package.isidentifier():
        path = ["--env", f"PYTHONPATH={above}"] if above else []
        return (
            "run the package as a module: blixard run "
            f"{shlex.join(['--here', *path, '--', 'python', '-m', package, *others])}"
        )
    example = "main.py" if "main.py" in files or not files else files[0]
    return f"specify a file in the directory, such as {shlex.quote(f'{directory}/{example}')}"


def _target_hint(first: str, others: Sequence[str]) -> str:
    if os.path.isdir(first):  # noqa: PTH112 -- Path.is_dir fails on long names
        return _directory_hint(first.rstrip("/"), others)
    is_file = os.path.isfile(first)  # noqa: PTH113 - as above
    if not is_file and (line := shell_hint([first, *others])) is not None:
        return line
    module, colon, name = first.partition(":")
    if colon:
        path = module.removesuffix(".py")
        path = path if "/" in path else path.replace(".", "/")
        advice, suggested = "specify a function as FILE.py:FUNCTION", [f"{path}.py:{name.lstrip(':')}"]
    elif is_file:
        advice, suggested = (
            "give the job access to the file, and specify the program that reads it",
            ["--here", "--", "PROGRAM", first],
        )
    else:
        advice, suggested = "put a command after `--`", ["--", first]
    return f"{advice}: blixard run {shlex.join([*suggested, *others])}"


def _check_arguments(file: str, words: Sequence[str]) -> None:
    """Raise ``InvalidRequest`` if the first argument before ``--`` could also name a function in the file."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        if re.search(rf"^(?:async )?def {re.escape(words[0])}\b", Path(file).read_text(encoding="utf-8"), re.MULTILINE):
            raise InvalidRequest(
                f"{words[0]!r} is ambiguous: it may be a function in {file} or a program argument",
                field="target",
                hint=f"for the function: blixard run {shlex.join([f'{file}:{words[0]}', *words[1:]])}; "
                f"for the argument: blixard run {shlex.join([file, '--', *words])}",
            )


def parse_target(words: Sequence[str], tail: Sequence[str] | None) -> Target:
    """Parse the target from ``words`` (before ``--``) and ``tail`` (after it, or None). Raises ``InvalidRequest``."""
    if not words:
        return _read_command(tail)
    first, rest = words[0], [*words[1:], *(tail or ())]
    member = _MEMBER.fullmatch(first)
    _check_size(member["file"] if member else first)
    if member:
        return _read_member(member["file"], member["name"], rest)
    if not first.endswith((".py", ".wasm")):
        if interpreter := _find_interpreter(first):
            return Target(kind=TargetKind.COMMAND, file=first, arguments=(*interpreter, path_in_job(first), *rest))
        raise InvalidRequest(f"{first!r} is not a .py or .wasm file", field="target", hint=_target_hint(first, rest))
    if len(words) > 1:
        _check_arguments(first, words[1:])
    kind = TargetKind.SCRIPT if first.endswith(".py") else TargetKind.WASM
    return Target(kind=kind, file=first, arguments=tuple(rest))


def _check_size(file: str) -> None:
    """Raise ``LimitExceeded`` if Python source is too large for a bundle. Several checks read it before the bundler."""
    if file.endswith(".py") and os.path.isfile(file):  # noqa: PTH113 -- Path.is_file fails on long names
        check_sizes({file: Path(file).stat().st_size})


def is_script(word: str) -> bool:
    """Return whether a target is a script or Wasm module, which may have flags of its own."""
    return word.endswith((".py", ".wasm")) or _find_interpreter(word) is not None


def _find_interpreter(file: str) -> list[str] | None:
    """Return a script's interpreter and its optional argument: from the shebang line, or ``sh`` for ``FILE.sh``."""
    try:
        with open(file, "rb") as script:  # noqa: PTH123 -- opens an arbitrary argument
            first = script.readline(MAX_FIRST_LINE)
    except OSError, ValueError:
        return None
    if first.startswith(b"#!") and (words := os.fsdecode(first[2:]).split(None, 1)):
        return [word.rstrip() for word in words]
    return ["sh"] if file.endswith(".sh") else None


def _read_command(tail: Sequence[str] | None) -> Target:
    if not tail or not tail[0]:
        raise InvalidRequest(
            "there is nothing to run",
            field="target",
            hint="specify a script (hello.py), a function (facts.py:measure 1 2), a module (tool.wasm) or a "
            "command (-- "
            "ls -l)",
        )
    return Target(kind=TargetKind.COMMAND, arguments=tuple(tail))


def _read_member(file: str, name: str, rest: Sequence[str]) -> Target:
    if not name:
        raise InvalidRequest(f"missing function name after {file}:", field="target", hint=f"for example {file}:main")
    if file.endswith(".py"):
        arguments = tuple(parse_json_argument(word) for word in rest)
        return Target(kind=TargetKind.FUNCTION, file=file, member=name, arguments=arguments, words=tuple(rest))
    return Target(kind=TargetKind.WASM, file=file, member=name, arguments=tuple(_parse_number(a) for a in rest))


def parse_json_argument(text: str) -> object:
    """Parse an argument as JSON, falling back to a plain string so that names need no quotes."""
    check_depth("an argument", text.encode(errors="replace"), "arguments")
    try:
        # Arbitrary JSON is passed through.
        value: object = msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text
    return value


def _parse_number(text: str) -> int | float:
    value = parse_json_argument(text)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise InvalidRequest(f"{text!r} is not a number; Wasm functions accept only numbers", field="arguments")
    return value
