"""Entry point of the ``blixard`` command."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

from blixard.cli.invocation import Invocation
lazy from blixard.cli.error_report import BROKEN_PIPE, report
lazy from blixard.cli.parsing.aliases import expand_aliases
lazy from blixard.cli.parsing.catalogue import COMPLETE_VARIABLE, HELP_ALL
lazy from blixard.cli.parsing.click_commands import run_command
lazy from blixard.cli.parsing.completion_protocol import answer_completion
lazy from blixard.cli.parsing.root import build_root
lazy from blixard.cli.streams import OutputClosed

GC_THRESHOLD = 80_000
"""The garbage collector's threshold for generation 0. A short command allocates fewer objects."""


def main() -> NoReturn:
    """Run the command line and exit. After Ctrl-C, exit with SIGINT so that an enclosing shell loop stops too."""
    # Imported modules never become garbage, and repeated GC passes over them take a quarter of the startup time.
    gc.set_threshold(GC_THRESHOLD)
    if sys.platform == "win32":
        from blixard.cli.console import enable_escape_sequences  # It exists only there.

        enable_escape_sequences()
    else:  # An ignored SIGCHLD is inherited from the parent, and would hide the exit status of child processes.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    invocation = Invocation()
    code = _flush(run_command_line(sys.argv[1:], invocation))
    gc.freeze()  # Skip the collection at exit, which takes a fifth of a short command's run time.
    if invocation.was_interrupted:
        sys.excepthook = lambda *_: None
        raise KeyboardInterrupt  # makes Python exit with SIGINT
    sys.exit(code)


def run_command_line(arguments: Sequence[str], invocation: Invocation | None = None) -> int:
    """Run one command and return its exit code. Errors are printed to standard error."""
    _open_missing_streams()
    invocation = invocation or Invocation()
    try:
        code = _run(arguments, invocation)
    except (
        Exception,  # noqa: BLE001 -- reported to the user, with exit code 125
        KeyboardInterrupt,
        SystemExit,
    ) as error:  # top-level error boundary
        if isinstance(error, KeyboardInterrupt):
            invocation.was_interrupted = True
        return _report(error, invocation, arguments)
    return code if isinstance(code, int) else 0


def _run(arguments: Sequence[str], invocation: Invocation) -> object:
    if request := os.environ.get(COMPLETE_VARIABLE):
        return answer_completion(build_root(), request)
    argv = expand_aliases(arguments)
    if HELP_ALL in argv[: argv.index("--") if "--" in argv else None]:
        invocation.wants_all_help = True
        argv[argv.index(HELP_ALL)] = "--help"
    return run_command(build_root(), argv, invocation)


def _report(error: BaseException, invocation: Invocation, arguments: Sequence[str]) -> int:
    try:
        return report(error, invocation, arguments[: arguments.index("--")] if "--" in arguments else arguments)
    except OSError, OutputClosed:  # Standard error is closed as well.
        return BROKEN_PIPE


def _open_missing_streams() -> None:
    """Replace closed standard streams (`<&-`, `>&-`) with /dev/null."""
    if sys.stdin is None:
        sys.stdin = open(os.devnull, encoding="utf-8")  # noqa: PTH123, SIM115 - lives as long as the process
    if sys.stdout is None:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: PTH123, SIM115 - lives as long as the process
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: PTH123, SIM115 - lives as long as the process


def _flush(code: int) -> int:
    """Flush standard output. On a broken pipe, keep the interpreter from printing an error at exit."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return code or 141
    return code
