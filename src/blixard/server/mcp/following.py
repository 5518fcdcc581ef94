"""Follow commands and Python code in sandboxes, collecting their new output and exit status for the agent."""

from __future__ import annotations

import codecs
import contextlib
import re
import signal
import time
from collections.abc import Callable

from blixard.client.cells import CellReader
from blixard.client.programs import check_output
from blixard.domain.cell import CellError, CellEvent, Fresh, Shown
from blixard.errors import BlixardError, LimitExceeded
from blixard.protocol.boxes import ProgramView
from blixard.sdk.sandbox import Commands, Program
from blixard.server.mcp.images import MAX_BYTES, MAX_IMAGES, Picture, fit_image, read_image
from blixard.server.mcp.messages import Object, ToolCall, text_block
from blixard.server.mcp.text import MAX_TEXT, truncate
from blixard.system.platforms import REMOTE_SIGKILL

POLL_SECONDS = 1.0
"""Interval at which a waiting call checks for cancellation."""
DRAIN_SECONDS = 2.0
"""Extra time allowed for draining available output. It is bounded because some programs never stop writing."""
EXPECTED = ("done", "failed", "exit code 0", "the job completed")
"""Statuses that are not appended to the output. Failed code already ends with its error."""
SOURCES = ("text/markdown", "text/latex", "text/html")
_NO_TEXT = re.compile(r"<[\w.]+ object( at \w+)?>")
MAX_PROGRESS = 200
"""Maximum length of a progress message."""


class RunningProgram:
    """A running command or, if ``is_code`` is true, Python code, which can also display values and images.

    ``commands`` runs commands in the same sandbox. ``explain`` returns a note about a finished program's output, or an
    empty string.
    """

    def __init__(self, program: Program, commands: Commands, explain: Callable[[str], str], *, is_code: bool) -> None:
        self.program = program
        self._commands = commands
        self._explain = explain
        self._is_code = is_code
        self._reader = CellReader(lambda _, data: self._written.append(data), self._on_event)
        self._written: list[bytes] = []
        self._images: list[Object] = []
        self._image_budget = MAX_BYTES
        """Remaining image budget of the next response, in bytes."""
        self._count = 0
        """Total number of images so far."""
        self.is_finished = False

    def _on_event(self, event: CellEvent) -> None:
        match event:
            case Fresh(reason=reason):
                self._written.append(f"[Variables from earlier code were lost: {reason}]\n".encode())
            case CellError(traceback=traceback):
                self._written.append(traceback.encode(errors="replace"))
            case Shown(image=None):
                self._written.append(f"{_format_value(event)}\n".encode(errors="replace"))
            case Shown(image=(kind, data)):
                self._show(kind, data)

    def _show(self, kind: str, image: bytes) -> None:
        """Add an image to the response, or save it in the sandbox and try a smaller copy if a model would reject it.

        The format is detected from the content; the declared ``kind`` only sets the file extension.
        """
        self._count += 1
        parsed = read_image(image)
        if parsed is None:
            problem = "the image is truncated or invalid"
        elif len(self._images) >= MAX_IMAGES:
            problem = f"a response is limited to {MAX_IMAGES} images"
        elif parsed.problem is not None:
            problem = parsed.problem
        elif len(image) > self._image_budget:
            problem = f"the images in a response are limited to {MAX_BYTES} bytes in total"
        else:
            self._add(parsed)
            return
        path = f"/tmp/{self.program.id}-{self._count}.{kind.partition('/')[2]}"  # noqa: S108 - the sandbox's own directory
        self.program.files.write(path, image)
        smaller = (
            fit_image(self._commands, path, self._image_budget) if parsed and len(self._images) < MAX_IMAGES else None
        )
        if smaller is None:
            self._written.append(f"[Image not shown because {problem}: {path}]\n".encode())
            return
        self._add(smaller)
        self._written.append(f"[Image downscaled because {problem}: {path}]\n".encode())

    def _add(self, image: Picture) -> None:
        self._images.append(image.content)
        self._image_budget -= len(image.data)

    def follow(self, seconds: float, call: ToolCall, *, stop_on_cancel: bool) -> list[Object]:
        """Collect output for ``seconds`` or until the program exits.

        Cancelling the call stops the program if ``stop_on_cancel`` is true or the call is a task.
        """
        deadline = time.monotonic() + seconds

        def stop() -> None:
            if stop_on_cancel or call.is_task:
                self._stop()

        call.stop = stop
        if call.cancelled.is_set():  # cancelled before call.stop was set
            stop()
        while True:
            output = self.program.look(min(POLL_SECONDS, max(deadline - time.monotonic(), 0.0)))
            for part in output.parts:
                self._reader.add(part.stream, part.data)
            if output.parts and not call.cancelled.is_set():
                self._report_progress(call)
            if output.is_last:
                self.is_finished = True
                return self._finish(output.program)
            is_late = time.monotonic() >= deadline + (DRAIN_SECONDS if output.parts else 0.0)
            if call.cancelled.is_set() or is_late:
                return self._flush_content(f"It is still running. Call `wait` with the id {self.program.id}.")

    def _finish(self, program: ProgramView) -> list[Object]:
        content = self._flush_content(self._describe_outcome(program))
        try:
            check_output(program)
        except LimitExceeded as error:
            error.message = f"{content[0]['text']}\n{error.message}"  # The constructor would cut the output's lines.
            error.args = (error.message,)
            raise
        return content

    def _report_progress(self, call: ToolCall) -> None:
        """Report the last line of output as progress. Several chunks are joined, as one is often a partial line."""
        newest = b"".join(self._written[-4:]).decode(errors="replace").rstrip()
        if newest:
            call.report_progress(newest.rpartition("\n")[2][:MAX_PROGRESS])

    def _stop(self) -> None:
        """Kill a command, or interrupt code so that its variables are preserved."""
        with contextlib.suppress(BlixardError):  # the program has already exited
            self.program.kill(signal.SIGINT if self._is_code else REMOTE_SIGKILL)

    def _flush_content(self, state: str) -> list[Object]:
        written = b"".join(self._written)
        output, end = codecs.utf_8_decode(written, "replace", self.is_finished)
        self._written = [written[end:]]  # keep an incomplete UTF-8 sequence
        images, self._images, self._image_budget = self._images, [], MAX_BYTES
        if self.is_finished and (remark := self._explain(output)):
            output = f"{output}{remark}\n"
        return [text_block(build_status_text(self._shorten(output, written[:end]), state)), *images, text_block(state)]

    def _shorten(self, output: str, written: bytes) -> str:
        """Cut long output in the middle, and save the full text to a file in the sandbox."""
        if len(output) <= MAX_TEXT:
            return output
        path = f"/tmp/{self.program.id}.txt"  # noqa: S108 - the sandbox's own directory
        self.program.files.write(path, written)
        return truncate(output, f"; the full output is in {path}")

    def _describe_outcome(self, program: ProgramView) -> str:
        if program.exit_code is None:
            status = "the program was lost"
        elif self._is_code:
            status = "failed" if program.exit_code else "done"
        else:
            status = f"exit code {program.exit_code}"
        problem = f"; {program.problem}" if program.problem else ""
        missing = f"; {program.missing_bytes} bytes of output were dropped" if program.missing_bytes else ""
        return f"{status}{problem}{missing}"


def _format_value(value: Shown) -> str:
    """Return a displayed value as text, or as markup if the text is only a default repr."""
    if not _NO_TEXT.fullmatch(value.text):
        return value.text
    return next((value.data[kind] for kind in SOURCES if kind in value.data), value.text)


def build_status_text(output: str, state: str) -> str:
    """Build the first text block of a response. Some clients read only that block, and some reject an empty one."""
    if not output or state in EXPECTED:
        return output or state
    return "\n".join([output.removesuffix("\n"), f"[{state}]", ""])
