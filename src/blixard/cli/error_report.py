"""The single place where errors are mapped to messages and exit codes."""

from __future__ import annotations

import errno
import itertools
import os
import re
import shlex
import sys
from collections.abc import Sequence
lazy import traceback
lazy from difflib import get_close_matches

lazy from click import Abort, ClickException, NoSuchOption

from blixard.cli.invocation import Invocation
from blixard.cli.output import note
from blixard.cli.parsing.catalogue import GLOBAL_OPTIONS
from blixard.cli.parsing.typography import typography_hint
from blixard.cli.streams import OutputClosed
from blixard.errors import (
    BlixardError,
    CallerError,
    JobCancelled,
    JobError,
    JobExpired,
    JobTimedOut,
    WaitTimedOut,
    shorten,
    unencodable_error,
)
lazy from blixard.execution.backends.shortage import explain_thread_error
lazy from blixard.telemetry import Logger

USAGE = 2
TIMED_OUT = 124
OURS = 125
NOT_EXECUTABLE, NOT_FOUND = 126, 127
INTERRUPTED = 130
BROKEN_PIPE = 141
_GLOBAL_FLAGS = {*GLOBAL_OPTIONS, "--verbose", "--quiet", "-v", "-q"}
_TERMINAL = "for a terminal: blixard sandbox create NAME, then blixard sandbox shell NAME"
_ENV_FILE = (
    "pass each variable with --env NAME=VALUE; for a password or token, use `blixard secret set NAME` and "
    "--secret NAME; if the option is meant for your program, put it after `--`"
)
_FOREIGN_OPTION_HINTS = {
    "-i": _TERMINAL,
    "--interactive": _TERMINAL,
    "--tty": _TERMINAL,
    "-e": "for an environment variable: --env NAME=VALUE",
    "--volume": "to mount host files: --allow-read PATH:MOUNT, or --allow-write",
    "--mount": "to mount host files: --allow-read PATH:MOUNT, or --allow-write",
    "--net": "for the network: --allow-net, or --allow-host HOST:PORT",
    "--network": "for the network: --allow-net, or --allow-host HOST:PORT",
    "-d": "to return immediately, use `blixard submit` instead of `blixard run`",
    "--detach": "to return immediately, use `blixard submit` instead of `blixard run`",
    "--rm": "omit this option: a job's temporary files are removed automatically",
    "-w": "a job runs in its own directory; use --here to give it access to the current directory",
    "--workdir": "a job runs in its own directory; use --here to give it access to the current directory",
    "-m": "for a Python module: --here -- python -m MODULE",
}
"""Hints for options that users know from container tools and from Python."""
_RED, _DIM = "\033[31m", "\033[2m"


def report(error: BaseException, invocation: Invocation, argv: Sequence[str] = ()) -> int:
    """Print an error with its hint and return the exit code. ``argv`` holds the arguments before `--`."""
    error = first_exception(error)
    if isinstance(error, KeyboardInterrupt):
        return INTERRUPTED
    if isinstance(error, SystemExit):
        return int(error.code or 0)
    if isinstance(error, BrokenPipeError | OutputClosed):
        return BROKEN_PIPE
    if invocation.logs_json:
        return _log_error(error)
    if isinstance(error, BlixardError):
        typography = typography_hint(argv) if isinstance(error, CallerError) else None
        # A job's error message already includes its hint.
        hint = None if isinstance(error, JobError) else typography or error.hint
        show_error(str(error), hint)
        if invocation.verbose:
            _print_traceback(error)
        return get_exit_code(error)
    if (usage := _print_usage_error(error, argv)) is not None:
        return usage
    return _report_bug(error, invocation)


def _log_error(error: BaseException) -> int:
    if isinstance(error, BlixardError):
        Logger(__name__).error(str(error), hint=error.hint)
        return get_exit_code(error)
    message, hint, code = _describe_unexpected(error)
    Logger(__name__).error(message, hint=hint, exc_info=None if isinstance(error, OSError) else error)
    return code


def _print_traceback(error: BaseException) -> None:
    note("".join(traceback.format_exception(error)).rstrip("\n"))


def first_exception(error: BaseException) -> BaseException:
    """Return the first leaf of an exception group. Tasks that fail together do so for the same reason."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def get_exit_code(error: BlixardError) -> int:
    match error:
        case CallerError():
            return USAGE
        case JobTimedOut() | JobExpired() | WaitTimedOut():
            return TIMED_OUT
        case JobCancelled():
            return INTERRUPTED
        case JobError(exit_code=code):
            return code or 1
        case _:
            return OURS


def show_error(message: str, hint: str | None = None) -> None:
    red, dim = (_RED, _DIM) if should_use_color() else ("", "")
    note(message, label="error:", colour=red)
    if hint:
        note(hint, label="hint:", colour=dim)


def should_use_color() -> bool:
    return sys.stderr.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def _print_usage_error(error: BaseException, argv: Sequence[str]) -> int | None:
    """Print a usage error raised by Click and return its exit code. Return None for any other error."""
    if isinstance(error, Abort):
        return INTERRUPTED
    if not isinstance(error, ClickException):
        return None
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "blixard"
    if isinstance(error, NoSuchOption):  # Click's wording depends on its version.
        message = f"no such option: {error.option_name}"
        if error.possibilities and error.option_name not in _GLOBAL_FLAGS:
            message += f" (Possible options: {', '.join(sorted(error.possibilities))})"
    else:
        message = " ".join(error.format_message().split())  # Click spreads choices over several lines.
    show_error(shorten(_lower_first(message)), typography_hint(argv) or _usage_hint(error, path, argv))
    return error.exit_code


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]


def _usage_hint(error: BaseException, path: str, argv: Sequence[str]) -> str:
    option = getattr(error, "option_name", None)
    if option in _GLOBAL_FLAGS:
        return f"put the option before the command: blixard {option} … {path.removeprefix('blixard ')}"
    if option == "--env-file" and _has_option(error, "--env"):
        return _ENV_FILE
    if option and path.rpartition(" ")[2] in {"run", "submit"}:
        return _job_option_hint(error, option, path, argv)
    if path.endswith(" map") and getattr(getattr(error, "param", None), "name", None) == "list_name":
        return f"pass a file with one input per line, or - for stdin; see `{path} --help` for examples"
    if path.endswith(" sandbox") and "stop" in argv:
        return f"`{path} pause` keeps the sandbox's files, and `{path} delete` deletes them"
    if path.endswith((" exec", " shell")) and (option or "extra argument" in str(error)):
        separator_hint = f"put the command after `--`: {path} NAME -- ls -l; see `{path} --help` for Blixard's options"
        return _spelling_hint(error, option or "") or separator_hint
    return f"run `{path} --help` for usage"


def _job_option_hint(error: BaseException, option: str, path: str, argv: Sequence[str]) -> str:
    """Return the hint for an unknown option of `run` or `submit`, which may be meant for the job's program."""
    before = itertools.takewhile(lambda arg: not arg.startswith(option), argv)
    files = [arg for arg in before if re.search(r"\.(?:py|wasm)\b", arg)]
    listing = f"`{path} --help-all` lists all options"
    if option in _FOREIGN_OPTION_HINTS and not files:
        return f"{_FOREIGN_OPTION_HINTS[option]}; {listing}"
    if spelling := _spelling_hint(error, option):
        return spelling
    if not files:
        return f"{listing}; put a command, or the arguments of a script, after `--`"
    return f"put arguments for the program after `--`: {path} {shlex.join([files[-1], '--', option])}; {listing}"


def _spelling_hint(error: BaseException, option: str) -> str | None:
    """Suggest options with a similar name. Click's suggestions are looser, because it also compares the dashes."""
    options = {name.lstrip("-"): name for name in getattr(error, "possibilities", None) or ()}
    similar = sorted(options[name] for name in get_close_matches(option.lstrip("-"), options, cutoff=0.65))
    if not similar:
        return None
    return f"did you mean {' or '.join(similar)}? If {option} is for the program, put it after `--`"


def _has_option(error: BaseException, option: str) -> bool:
    """Return whether the command that raised a usage error has this option."""
    context = getattr(error, "ctx", None)
    return context is not None and any(option in parameter.opts for parameter in context.command.params)


def _report_bug(error: BaseException, invocation: Invocation) -> int:
    if invocation.verbose:
        _print_traceback(error)
        return OURS
    message, hint, code = _describe_unexpected(error)
    show_error(message, hint)
    return code


def _describe_unexpected(error: BaseException) -> tuple[str, str | None, int]:
    """Return the message, hint and exit code for an exception that is not a ``BlixardError``."""
    if (shortage := explain_thread_error(error)) is not None:
        return shortage.message, shortage.hint, OURS
    if isinstance(error, UnicodeEncodeError):
        refusal = unencodable_error(error)
        return refusal.message, refusal.hint, USAGE
    if isinstance(error, PermissionError) and error.filename:
        hint = "run the command as the owner of the path, or choose another path"
        return f"{error.filename}: permission denied", hint, USAGE
    if isinstance(error, OSError) and error.errno == errno.EROFS and error.filename:
        hint = "choose another path; run `blixard config show` to list the configured directories"
        return f"{error.filename}: {error.strerror}", hint, USAGE
    if isinstance(error, FileNotFoundError) and error.filename is None:  # Only getcwd() omits the filename.
        return "the current directory was deleted", "change to an existing directory with `cd`", USAGE
    if isinstance(error, OSError) and error.strerror:
        where = f"{error.filename}: " if error.filename else ""
        return shorten(f"{where}{error.strerror}"), "use --verbose for a traceback", OURS
    hint = "this is a bug in Blixard; set BLIXARD_DEBUG=1 for a traceback"
    return f"unexpected {type(error).__name__}: {error}", hint, OURS
