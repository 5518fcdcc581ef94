"""Run Python code in a sandbox from this terminal, printing its output and saving its figures."""

from __future__ import annotations

import ast
import codeop
import contextlib
import itertools
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

from blixard.cli.error_report import OURS, TIMED_OUT, show_error
from blixard.cli.output import note, print_json
from blixard.cli.streams import write_error, write_out
from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client
from blixard.client.cells import run_cell
from blixard.domain.cell import CellError, CellEvent, Fresh, Shown
from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.error_reasons import ErrorReason, has_reason
from blixard.domain.rules.limits import MAX_CELL_CODE_BYTES
from blixard.errors import BlixardError, LimitExceeded
from blixard.protocol.cells import RunCellRequest


class CodeRunner:
    """Runs cells of Python code. Figures are saved in the directory ``images``, unless it is None."""

    def __init__(
        self, client: Client, sandbox: str, context: str, timeout: float | None, images: Path | None, *, as_json: bool
    ) -> None:
        self._client = client
        self._sandbox = sandbox
        self._context = context
        self._timeout = timeout
        self._images = images
        self._as_json = as_json
        self._cell = ""
        self.requested_exit_code: int | None = None
        """The exit code if the last cell raised ``SystemExit``, otherwise None."""

    def run(self, code: str) -> int:
        """Run a cell and return the command's exit code."""
        self._cell = new_id("cell")
        request = RunCellRequest(id=self._cell, code=code, context=self._context, timeout=self._timeout)
        show, on_event = (None, self._save) if self._as_json else (_write, self._print_event)
        try:
            result = run_cell(self._client.sandboxes, self._sandbox, request, show, on_event)
        except LimitExceeded as error:
            if not has_reason(error, ErrorReason.MISSING_OUTPUT):
                raise
            show_error(error.message, error.hint)
            return OURS
        if self._as_json:
            print_json(result)
        elif result.problem:
            note(f"the code was terminated: {result.problem}")
        if result.timed_out:
            return TIMED_OUT
        self.requested_exit_code = None if result.error is None else _requested_exit_code(result.error)
        return (
            int(bool(result.error or result.problem)) if self.requested_exit_code is None else self.requested_exit_code
        )

    def interrupt(self) -> None:
        """Interrupt the running cell without waiting for it to finish."""

        async def send(client: AsyncClient) -> None:
            with contextlib.suppress(BlixardError):
                await client.sandboxes.signal(self._sandbox, self._cell, signal.SIGINT)

        self._client.start(send)

    def _print_event(self, event: CellEvent) -> None:
        match event:
            case Shown(text=text):
                if not self._save(event):
                    write_out(f"{text}\n".encode("utf-8", "backslashreplace"))  # output printed by the cell
            case CellError() if _requested_exit_code(event) is None:
                write_error(event.traceback.encode("utf-8", "backslashreplace"))
            case Fresh(reason=reason):
                note(f"variables from earlier code were lost: {reason}")

    def _save(self, event: CellEvent) -> bool:
        """Save a figure if a directory was given, and return whether it was saved."""
        image = event.image if isinstance(event, Shown) else None
        if image is None or self._images is None:
            return False
        kind, data = image
        self._images.mkdir(parents=True, exist_ok=True)
        names = (self._images / f"figure-{number}.{kind.partition('/')[2]}" for number in itertools.count(1))
        path = next(path for path in names if not path.exists())
        path.write_bytes(data)
        note(f"saved figure: {path}")
        return True


def _write(stream: int, data: bytes) -> None:
    (write_out if stream == 1 else write_error)(data)


def _requested_exit_code(error: CellError) -> int | None:
    """Return the exit code from `exit()` or `sys.exit(2)`, or None for other errors and exits with a message."""
    if error.name != "SystemExit":
        return None
    if error.value in ("", "None"):
        return 0
    return int(error.value) & 255 if re.fullmatch("-?[0-9]+", error.value) else None


def read_code() -> str:
    """Read the code from standard input. The sandbox rejects code that is too long."""
    return sys.stdin.buffer.read(MAX_CELL_CODE_BYTES + 1).decode("utf-8", "surrogateescape")


def run_repl(runner: CodeRunner) -> int:
    """Run a REPL until `exit()` or Ctrl-D."""
    import readline  # noqa: F401 -- enables line editing in input()

    note("Python in the sandbox. Variables persist until you exit with exit() or Ctrl-D.")
    compiler = codeop.CommandCompiler()
    compiler.compiler.flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    lines: list[str] = []
    while True:
        try:
            lines.append(input("... " if lines else ">>> "))
        except KeyboardInterrupt:
            note("")
            lines.clear()
            continue
        except EOFError:
            note("")
            return 0
        code = "\n".join(lines)
        if _is_complete(compiler, code):
            lines.clear()
            with _forward_interrupts(runner):
                runner.run(code)
            if runner.requested_exit_code is not None:
                return runner.requested_exit_code


@contextlib.contextmanager
def _forward_interrupts(runner: CodeRunner) -> Iterator[None]:
    """Forward the first Ctrl-C to the running code. A second one exits this program."""

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGINT, before)
        runner.interrupt()

    before = signal.signal(signal.SIGINT, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _is_complete(compiler: codeop.CommandCompiler, code: str) -> bool:
    """Return whether the statement is complete.

    Invalid Python counts as complete, because the sandbox supports notebook commands and reports errors itself.
    """
    try:
        return compiler(code) is not None
    except SyntaxError, ValueError, OverflowError:
        return True
