"""Pages for persistent sandboxes: their state and their programs."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence

import msgspec

from blixard.domain.cell import DISPLAY_STREAM, CellError, CellEvent, Shown, decode_event
from blixard.errors import NotSupportedHere
from blixard.protocol import routes
from blixard.protocol.boxes import OutputPart, OutputQuery, ProgramOutput, ResumeQuery, SandboxState, SandboxView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.notebook import notebook
from blixard.server.dashboard.output import LogOutput, join_chunks, output_response
from blixard.server.dashboard.page_request import PageRequest, get_first, parse_int_field, parse_time_field, url_quote

ROWS = 50
STREAMS = {1: "stdout", 2: "stderr"}
IMAGES = ("image/png", "image/jpeg")
END = 1 << 53
"""A live update starts after all output, which the page's script loads."""
MAX_CELLS = 40
"""Number of recent programs shown on a sandbox's page."""


async def show_all(request: PageRequest) -> Response:
    found: list[SandboxView] = []
    problem = ""
    try:
        found = await request.call(routes.SANDBOXES)
    except NotSupportedHere as error:
        problem = error.message
    before = parse_time_field(request.query, "before")
    active = [
        view for view in found if view.state is not SandboxState.ENDED and (before is None or view.created_at < before)
    ]
    shown = active[:ROWS]
    return request.render(
        "sandboxes.html",
        sandboxes=shown,
        older=f"sandboxes?before={url_quote(shown[-1].created_at.isoformat())}" if len(active) > ROWS else "",
        is_first=before is None,
        problem=problem,
        may_change=request.can(routes.PAUSE_SANDBOX),
    )


async def show(request: PageRequest) -> Response:
    """Show a sandbox. These calls do not count as activity, so an open page does not keep it from pausing."""
    sandbox = await request.call(routes.SANDBOX, sandbox=request.parameters["sandbox"])
    programs = await request.call(routes.PROGRAMS, sandbox=sandbox.id)
    newest = sorted(programs, key=lambda program: program.started_at)[-MAX_CELLS:]
    return request.render(
        "sandbox.html",
        sandbox=sandbox,
        cells=[await notebook.load_cell(request, sandbox.id, program) for program in newest],
        older=len(programs) - len(newest),
        may_browse=not sandbox.is_stranded
        and (
            request.can(routes.RESUME_SANDBOX)
            or (sandbox.state is SandboxState.RUNNING and not sandbox.may_hold_secrets)
        ),
        may_change=request.can(routes.PAUSE_SANDBOX) and sandbox.state is not SandboxState.ENDED,
    )


async def show_program(request: PageRequest) -> Response:
    sandbox = await request.call(routes.SANDBOX, sandbox=request.parameters["sandbox"])
    reply = await _read(request)
    return request.render(
        "program.html",
        sandbox=sandbox,
        program=reply.program,
        log=_to_log_output(request, reply),
        place=f"sandboxes/{sandbox.id}/programs/{reply.program.id}",
    )


async def poll_output(request: PageRequest) -> Response:
    """Return new output of a program."""
    return output_response(_to_log_output(request, await _read(request)))


async def pause(request: PageRequest) -> Response:
    view = await request.call(routes.PAUSE_SANDBOX, sandbox=request.parameters["sandbox"])
    return request.redirect_back("sandboxes", f"{view.name or view.id} is paused; its files are kept.")


async def roll_back(request: PageRequest) -> Response:
    query = ResumeQuery(rollback=True)
    view = await request.call(routes.RESUME_SANDBOX, query=query, sandbox=request.parameters["sandbox"])
    return request.redirect_back("sandboxes", f"{view.name or view.id} is running again.")


async def stop(request: PageRequest) -> Response:
    view = await request.call(routes.DELETE_SANDBOX, sandbox=request.parameters["sandbox"])
    return request.redirect_back("sandboxes", f"{view.name or view.id} and its files were deleted.")


async def _read(request: PageRequest) -> ProgramOutput:
    """Return a page of output, extended as needed so that a large cell result is not split."""
    sandbox, program = request.parameters["sandbox"], request.parameters["program"]
    parts: list[OutputPart] = []
    after = END if request.is_live else parse_int_field(request.query, "offset") or 0
    while True:
        reply = await request.call(routes.PROGRAM, query=OutputQuery(after=after), sandbox=sandbox, program=program)
        parts += reply.parts
        after = reply.next
        if not reply.parts or parts[-1].stream != DISPLAY_STREAM or parts[-1].data.endswith(b"\n"):
            return msgspec.structs.replace(reply, parts=parts)


def _to_log_output(request: PageRequest, reply: ProgramOutput) -> LogOutput:
    shown = [event.data for event in _parse_events(reply.parts) if isinstance(event, Shown)]
    pieces, begun = join_chunks(_iter_output(reply.parts), get_first(request.query, "begun"), ended=reply.is_last)
    return LogOutput(
        attempt=0,
        pieces=pieces,
        offset=reply.next,
        begun=begun,
        ended=reply.is_last,
        dropped=reply.program.missing_bytes,
        figures=[f"data:{kind};base64,{data[kind]}" for data in shown for kind in IMAGES if kind in data],
    )


def _iter_output(parts: Sequence[OutputPart]) -> Iterator[tuple[str, bytes]]:
    """Yield the output of a program, with the events of cells as text, in order."""
    for stream, group in itertools.groupby(parts, lambda part: part.stream):
        if stream != DISPLAY_STREAM:
            yield STREAMS[stream], b"".join(part.data for part in group)
            continue
        for event in _parse_events(list(group)):
            if isinstance(event, Shown):
                yield "stdout", event.data.get("text/plain", "").encode() + b"\n"
            else:
                text = event.traceback if isinstance(event, CellError) else f"{event.reason}\n"
                yield "stderr", text.encode()


def _parse_events(parts: Sequence[OutputPart]) -> list[CellEvent]:
    raw_events = b"".join(part.data for part in parts if part.stream == DISPLAY_STREAM)
    found = []
    for line in raw_events.splitlines():
        with contextlib.suppress(msgspec.DecodeError):  # sandboxed code can also write to this stream
            found.append(decode_event(line))
    return found
