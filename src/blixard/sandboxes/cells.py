"""Host-side state of cells and contexts. The host treats a cell as a program that can also display values."""

from __future__ import annotations

import asyncio
import signal

import msgspec

from blixard.domain.cell import Fresh
from blixard.domain.identifiers.ids import check_id
from blixard.domain.rules.limits import MAX_CELL_CODE_BYTES, MAX_CONTEXTS, MIB
from blixard.errors import Conflict, LimitExceeded
from blixard.protocol.boxes import ProgramState, StartProgramRequest
from blixard.protocol.cells import ContextView, RunCellRequest
from blixard.sandboxes.programs import SandboxProgram

MAX_TITLE = 80
"""Maximum number of characters of a cell's first line to show in program listings."""


class _Context:
    """A live context. ``gone`` explains why its previous interpreter exited, if it had one."""

    def __init__(self, last: SandboxProgram, gone: str | None) -> None:
        self.last = last
        self.gone = gone
        self.exited = asyncio.Event()


class SavedContexts(msgspec.Struct, frozen=True):
    """``cells`` has the id of each live context's latest cell. For ``ended``, see ``CellContexts``."""

    cells: dict[str, str]
    ended: dict[str, str]


class CellContexts:
    """The contexts of one run. ``ended`` maps each earlier context to the reason why its interpreter exited."""

    def __init__(self, ended: dict[str, str]) -> None:
        self._active: dict[str, _Context] = {}
        self._ended = ended
        """Each entry is kept until the context's next cell."""

    def save(self) -> SavedContexts:
        return SavedContexts({name: context.last.request.id for name, context in self._active.items()}, self._ended)

    @classmethod
    def restore(cls, saved: SavedContexts, programs: dict[str, SandboxProgram]) -> CellContexts:
        contexts = cls(saved.ended)
        for name, cell in saved.cells.items():
            # A cell that is no longer in the table has finished, so any finished program can represent it.
            last = programs.get(cell) or next(program for program in programs.values() if not program.is_running)
            contexts._active[name] = _Context(last, None)
        return contexts

    def views(self) -> list[ContextView]:
        return [
            ContextView(name=name, cell=context.last.request.id if context.last.is_running else None)
            for name, context in self._active.items()
        ]

    def get_running_cell(self, name: str) -> SandboxProgram | None:
        """Return the running cell of a context, if there is one."""
        context = self._active.get(name)
        return context.last if context is not None and context.last.is_running else None

    def admit(self, request: RunCellRequest) -> None:
        """Raise ``LimitExceeded`` if the cell would exceed a limit, or ``Conflict`` if its context is busy."""
        check_id(request.context, field="context")
        if len(request.code.encode(errors="surrogatepass")) > MAX_CELL_CODE_BYTES:
            raise LimitExceeded(
                f"a cell's code is limited to {MAX_CELL_CODE_BYTES // MIB} MiB (MAX_CELL_CODE_BYTES)",
                field="code",
                hint="write the code to a file in the sandbox, then import or read that file",
            )
        if request.context not in self._active and len(self._active) >= MAX_CONTEXTS:
            raise LimitExceeded(
                f"the sandbox has reached its limit of {MAX_CONTEXTS} contexts",
                hint="stop a context that you no longer need",
            )
        if (before := self.get_running_cell(request.context)) is not None:
            raise Conflict(
                f"cell {before.request.id} is still running in context {request.context!r}",
                hint="wait for it to finish, stop the context, or use another context",
            )

    def enter(self, name: str, cell: SandboxProgram) -> None:
        """Register a cell that is about to run. If the context lost its variables, report that in the cell's output."""
        if name in self._active:
            self._active[name].last = cell
            return
        context = self._active[name] = _Context(cell, self._ended.pop(name, None))
        if context.gone:
            cell.show(Fresh(context.gone))

    def leave(self, name: str) -> None:
        """Undo ``enter`` after the interpreter failed to start."""
        context = self._active.pop(name, None)
        if context is not None and context.gone:
            self._ended[name] = context.gone

    def mark_stopping(self, name: str) -> asyncio.Event | None:
        """Record that a client is stopping a context. Return an event that is set on exit, or None if it is unknown."""
        if (context := self._active.get(name)) is None:
            return None
        self._ended[name] = "the context was stopped"
        if context.last.is_running:
            context.last.problem = context.last.problem or self._ended[name]
        return context.exited

    def mark_lost(self, name: str, exit_code: int) -> None:
        """Record that an interpreter has exited, and finish its running cell."""
        if (context := self._active.pop(name, None)) is None:
            return
        context.exited.set()
        cell = context.last
        reason = _describe_exit(exit_code, was_stopping=cell.is_running and cell.problem is not None)
        self._ended.setdefault(name, reason)
        while len(self._ended) > MAX_CONTEXTS:
            del self._ended[next(iter(self._ended))]
        if cell.is_running:
            why = f"{cell.problem}; {reason}" if cell.problem else reason
            cell.problem = f"{why}. Variables were lost, and the next cell starts a new interpreter"
            cell.end(ProgramState.ENDED, min(max(exit_code, 1), 255))

    def mark_all_lost(self) -> None:
        """Mark all contexts as gone because the sandbox has stopped."""
        for context in self._active.values():
            context.exited.set()


def _describe_exit(exit_code: int, *, was_stopping: bool) -> str:
    """Explain why an interpreter exited. ``was_stopping`` means that the host had already interrupted its cell."""
    if exit_code != 128 + signal.SIGKILL:
        return f"the interpreter exited with code {exit_code}"
    if was_stopping:
        return "the interpreter was killed because the cell ignored an interrupt"
    return "the interpreter was killed, probably because the sandbox ran out of memory"


def to_program_request(request: RunCellRequest) -> StartProgramRequest:
    """Return the program entry that represents a cell in listings, titled with its first line."""
    title = (request.code.strip().splitlines() or [""])[0][:MAX_TITLE]
    return StartProgramRequest(id=request.id, argv=("cell", title), timeout=request.timeout, wait=request.wait)
