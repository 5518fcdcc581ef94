"""Creates directories and links in a sandbox, and sets modes."""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Iterator

from blixard.client.programs import OutputCollector, run_program
from blixard.client.sandboxes import START_SECONDS, SandboxCalls
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.errors import InvalidRequest, NotFound, SandboxNotFound
from blixard.protocol import routes
from blixard.protocol.boxes import ArrangeFilesRequest, StartProgramRequest


async def arrange_files(calls: SandboxCalls, sandbox: str, request: ArrangeFilesRequest) -> None:
    link = calls._link  # noqa: SLF001 -- private only to users
    try:
        await link.call(routes.ARRANGE_SANDBOX_FILES, request, wait=START_SECONDS, sandbox=check_id(sandbox))
    except SandboxNotFound:
        raise
    except NotFound:  # A server or worker of 0.9 lacks the route, and no ``Feature`` covers workers.
        await _arrange_with_shell(calls, sandbox, request)


async def _arrange_with_shell(calls: SandboxCalls, sandbox: str, request: ArrangeFilesRequest) -> None:
    script = "\n".join(_list_commands(request)).encode()
    output = OutputCollector()
    command = StartProgramRequest(id=new_id("program"), argv=("/bin/sh", "-e"), input=script)
    if (await run_program(calls, sandbox, command, output.add)).exit_code != 0:
        raise InvalidRequest(f"cannot copy modes, links or directories: {output.text(2)[:300].strip()}")


def _list_commands(request: ArrangeFilesRequest) -> Iterator[str]:
    for path, mode in request.directories.items():
        yield f"p={quote_path(path)}"
        yield f'[ ! -L "$p" ] || rm "$p"; mkdir -p -m {mode | 0o700:o} "$p"; [ -w "$p" ] || chmod u+rwx "$p"'
    for path in request.unlinked:
        yield f'p={quote_path(path)}; [ ! -L "$p" ] || rm "$p"'
    for path, target in request.links.items():
        yield f'p={quote_path(path)}; rm -f "$p"; ln -s -- {shlex.quote(target)} "$p"'
    for mode in set(request.modes.values()):
        yield f"chmod {mode:o} {' '.join(quote_path(path) for path in request.modes if request.modes[path] == mode)}"


def quote_path(path: str) -> str:
    """Quote a path for the shell, so that it means the same as in a file call and is never an option."""
    if path == "~" or path.startswith("~/"):
        return f"~/{shlex.quote(path[2:])}"
    return shlex.quote(posixpath.join(".", path))
