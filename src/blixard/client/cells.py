"""Runs cells of Python code in a sandbox and collects their results."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from blixard.client.programs import OutputCollector, Show, check_output, follow_after_start, follow_blocking
from blixard.domain.cell import DISPLAY_STREAM, CellError, CellEvent, Fresh, Shown, decode_event
from blixard.domain.rules.limits import POLL_SECONDS
from blixard.domain.values.json_view import JsonView
from blixard.protocol.boxes import ProgramView
from blixard.protocol.cells import RunCellRequest

if TYPE_CHECKING:
    from blixard.client.sandboxes import BlockingSandboxes, SandboxCalls

EventCallback = Callable[[CellEvent], object]


class CellResult(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The output and result of a code cell.

    - ``shown``: the displayed values and figures, in order.
    - ``problem``: why the cell was terminated, if it was; ``timed_out`` is true if the cause was its timeout.
    - ``fresh``: why the variables of earlier cells were lost. Only the first cell after the loss has it.
    - ``missing_bytes``: the amount of output that was dropped, if the cell was terminated.
    """

    stdout: str
    stderr: str
    shown: Sequence[Shown] = ()
    error: CellError | None = None
    problem: str | None = None
    timed_out: bool = False
    fresh: str | None = None
    missing_bytes: int = 0

    @property
    def text(self) -> str | None:
        """The value of the last expression as text, or None if there is none."""
        return self._value("text/plain")

    @property
    def html(self) -> str | None:
        """The value of the last expression as HTML, such as a pandas table, or None if there is none."""
        return self._value("text/html")

    def _value(self, mime_type: str) -> str | None:
        return next((shown.data.get(mime_type) for shown in self.shown if shown.is_value), None)

    @property
    def images(self) -> list[bytes]:
        """All figures and images, as PNG or JPEG data."""
        return [shown.image[1] for shown in self.shown if shown.image is not None]


class CellReader(OutputCollector):
    """Collects a cell's output. ``show`` is called with text as it arrives, and ``on_event`` with all other events."""

    def __init__(self, show: Show | None = None, on_event: EventCallback | None = None) -> None:
        super().__init__(show)
        self._on_event = on_event
        self._line = bytearray()
        self._shown: list[Shown] = []
        self._error: CellError | None = None
        self._fresh: str | None = None

    def add(self, stream: int, data: bytes) -> object:
        if stream != DISPLAY_STREAM:
            return super().add(stream, data)
        self._line += data
        if data.endswith(b"\n"):
            self._handle_event(bytes(self._line))
            self._line.clear()
        return None

    def _handle_event(self, line: bytes) -> None:
        event = decode_event(line)
        if self._on_event is not None:
            self._on_event(event)
        match event:
            case Shown() as shown:
                self._shown.append(shown)
            case CellError() as error:
                self._error = self._error or error
            case Fresh(reason=reason):
                self._fresh = reason

    def result(self, cell: ProgramView) -> CellResult:
        check_output(cell)
        return CellResult(
            stdout=self.text(1),
            stderr=self.text(2),
            shown=self._shown,
            error=self._error,
            problem=cell.problem,
            timed_out=cell.timed_out,
            fresh=self._fresh,
            missing_bytes=cell.missing_bytes,
        )


def run_cell(
    sandboxes: BlockingSandboxes,
    sandbox: str,
    request: RunCellRequest,
    show: Show | None = None,
    on_event: EventCallback | None = None,
) -> CellResult:
    """Run a cell and return its result, forwarding Ctrl-C to it. For ``show`` and ``on_event``, see ``CellReader``."""
    reader = CellReader(show, on_event)
    request = msgspec.structs.replace(request, wait=POLL_SECONDS)
    return reader.result(
        follow_blocking(
            sandboxes,
            sandbox,
            request.id,
            lambda: sandboxes.run_cell(sandbox, request),
            reader.add,
            number=signal.SIGINT,
        )
    )


async def run_cell_async(
    sandboxes: SandboxCalls, sandbox: str, request: RunCellRequest, show: Show | None = None
) -> CellResult:
    """Asynchronous version of ``run_cell``. Cancelling this call interrupts the cell."""
    reader = CellReader(show)
    starting = sandboxes.run_cell(sandbox, msgspec.structs.replace(request, wait=POLL_SECONDS))
    return reader.result(await follow_after_start(sandboxes, sandbox, request.id, starting, reader.add, signal.SIGINT))
