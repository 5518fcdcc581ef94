"""Hints for jobs that failed to find or write a file that exists on the user's host."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from blixard.cli.own_project import find_local_project, project_install_command
from blixard.cli.parsing.typography import typography_hint
from blixard.cli.run.submission import PreparedSubmission
from blixard.cli.run.target import shell_hint
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation
from blixard.execution.backends.sandbox.hints import ownership_hint
from blixard.execution.backends.sandbox.layout import is_system_path
from blixard.execution.backends.sandbox.path_hints import symlink_hint
from blixard.execution.backends.sandbox.plan import WORK

_NOT_FOUND = re.compile(
    r"no such (?:file(?: or directory)?|program)|(?:cannot|can't) (?:open|read)(?: file)?|not found|could not find|"
    r"there is no program|no module named|not a git repository|no makefile found",
    re.IGNORECASE,
)
"""Common phrasings of a missing-file error."""
_WORD = re.compile(r"""['"`\u2018](?P<quoted>[^'"`\u2019]+)['"`\u2019]|(?P<bare>[^\s:,;()'"`\u2018\u2019]+)""")
_NO_MODULE = re.compile(r"No module named '(\w+)")
_IMPLIED_FILES = {"no makefile found": "Makefile", "not a git repository": ".git"}
"""The files that these messages refer to without naming them."""
MAX_LINES = 100


def explain_missing(prepared: PreparedSubmission, output: str, hint: str | None) -> str | None:
    """Return a hint for the first local file or directory that the job's output reports as missing.

    ``hint`` comes from the job's error. It takes precedence unless the output names one of the job's arguments or a
    local module.
    """
    output = "\n".join(map(_strip_program_path, output.splitlines()))
    lines = [line for line in output.splitlines() if _NOT_FOUND.search(line)][-MAX_LINES:]
    if not lines:
        return hint or next(filter(None, (_read_only_hint(line, prepared) for line in output.splitlines())), None)
    payload = prepared.spec.payload
    if isinstance(payload, CommandPayload) and payload.argv[0] in output and (line := shell_hint(payload.argv)):
        return line
    mentioned = [word for word in prepared.words if isinstance(word, str) and word and word in output]
    named = (name for line in lines for name in _candidate_names(line))
    module = None if isinstance(payload, CommandPayload) else next(filter(None, map(_module_hint, lines)), None)
    module = module or (_lock_hint(prepared) if _NO_MODULE.search(output) else None)
    return (
        typography_hint(mentioned) or _first_hint(mentioned, prepared) or module or hint or _first_hint(named, prepared)
    )


def _module_hint(line: str) -> str | None:
    """Return a hint if the line reports a missing module that exists in this directory or project."""
    found = _NO_MODULE.search(line)
    if found is None:
        return None
    item = next((name for name in (found[1], f"{found[1]}.py") if Path(name).exists()), None)
    if item is None:
        project = find_local_project(found[1], Path.cwd())
        if project is None:
            return None
        return f"{found[1]} is part of your own project; install it with: {project_install_command(project)}"
    return (
        f"{found[1]} is in this directory, but Python searches next to the job's file: put PYTHONPATH=. before the "
        f"command; if both are in this directory, the import is dynamic, so add the module with --include {item}"
    )


def _lock_hint(prepared: PreparedSubmission) -> str | None:
    """Suggest the lock file next to the job's file or in the current directory, if the job could use one."""
    spec = prepared.spec
    if spec.image or spec.requirements.image or spec.requirements.in_vm:
        return None
    locks = (
        folder / name
        for folder in (Path(prepared.file).parent, Path())
        for name in ("uv.lock", "requirements.txt", "pyproject.toml")
    )
    lock = next(filter(Path.is_file, locks), None)
    if lock is None or spec.requirements.isolation is Isolation.MINIMAL:
        return None
    return f"to install the project's packages for the job, add --requirements {shlex.quote(str(lock))}"


def _strip_program_path(line: str) -> str:
    """Strip the leading program path from a line such as `/usr/bin/python3: can't open file 'a.py'`."""
    program, _, words = line.partition(": ")
    return words if words and os.path.isabs(program) and os.access(program, os.X_OK) else line  # noqa: PTH117 -- the path is arbitrary text


def _first_hint(words: Iterable[str], prepared: PreparedSubmission) -> str | None:
    return next(filter(None, (_file_hint(word, prepared) for word in words)), None)


def _candidate_names(line: str) -> Iterator[str]:
    """Yield candidate names for the missing file. False positives are harmless, because no such file exists."""
    yield from (file for words, file in _IMPLIED_FILES.items() if words in line)
    for found in _WORD.finditer(_NOT_FOUND.sub(" ", line)):
        name = (found["quoted"] or found["bare"]).removeprefix(f"{WORK}/")
        yield name
        if "no module named" in line.lower():
            yield f"{name.partition('.')[0]}.py"
            yield name.partition(".")[0]


def _read_only_hint(line: str, prepared: PreparedSubmission) -> str | None:
    """Suggest the grant that allows writing, if the line reports a failed write to a read-only path."""
    grants = prepared.spec.grants
    if "device or resource busy" in line.lower() and grants.here not in {None, *grants.write}:
        return "a job cannot replace or remove an individually granted file; grant this directory with --allow-write ."
    names = [(found["quoted"] or found["bare"]).removeprefix(f"{WORK}/") for found in _WORD.finditer(line)]
    if "permission denied" in line.lower():
        written = (str(Path(name).absolute()) for name in names if "/" in name)
        return next((ownership_hint(path) for path in written if _is_inside_any(Path(path), grants.write)), None)
    if "read-only file system" not in line.lower():
        return None
    directories = (os.path.dirname(name) or ("." if os.path.isfile(name) else "") for name in names)  # noqa: PTH113, PTH120 -- keeps paths relative
    seen = grants.seen()
    for directory in directories:
        if directory and os.path.isdir(directory) and _is_inside_any(Path(directory).absolute(), seen):  # noqa: PTH112 - as above
            name = "this directory" if directory == "." else directory
            return f"{name} is read-only for the job; allow writes with --allow-write {shlex.quote(directory)}"
    return None


def _file_hint(word: str, prepared: PreparedSubmission) -> str | None:
    """Suggest how to give the job the local file ``word``. Return None if it is missing or already accessible."""
    grants = prepared.spec.grants
    path = Path(word)
    if os.path.normpath(word) in {*prepared.inputs, ".", "..", "/"} or not os.path.exists(word):  # noqa: PTH110 -- Path.exists fails on long names
        return None
    if path.is_absolute():
        if prepared.spec.requirements.isolation is Isolation.MINIMAL:
            return None
        if is_system_path(str(path)) or _is_inside_any(path, ("/dev", "/proc", *grants.seen())):
            return None
        path = _find_virtualenv(path) or path
        return f"the sandbox hides {path}; grant it with --allow-read {shlex.quote(str(path))}"
    if _is_inside_any(path.absolute(), grants.seen()):
        return (
            f"the job runs in its own directory; this file is mounted at {path.absolute()}"
            if grants.here is None
            else symlink_hint(word, grants)
        )
    if path.is_dir():
        return "the job runs in its own directory; give it access to the current directory with --here"
    return (
        f"the job runs in its own directory; upload the file with --input {shlex.quote(word)}, or give it access "
        f"to this directory with --here"
    )


def _find_virtualenv(program: Path) -> Path | None:
    """Return the virtual environment that contains an interpreter or script, which needs all of it to run."""
    directory = program.parent.parent
    return directory if (directory / "pyvenv.cfg").is_file() else None


def _is_inside_any(path: Path, directories: tuple[str, ...]) -> bool:
    return any(path.is_relative_to(directory) for directory in directories)
