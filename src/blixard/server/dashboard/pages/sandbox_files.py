"""Browse and download a sandbox's files.

Reading files counts as activity, so they have a separate page without live updates. It would also resume a paused
sandbox, so the page asks first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from posixpath import dirname, join, normpath

import msgspec

from blixard.protocol import routes
from blixard.protocol.boxes import FilePart, FilesQuery, PathQuery, SandboxState
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import SECURITY_HEADERS, PageRequest, get_first, url_quote

ROWS = 1_000


class Breadcrumb(msgspec.Struct, frozen=True):
    """A breadcrumb: one directory in the displayed path."""

    name: str
    path: str


async def show(request: PageRequest) -> Response:
    sandbox = await request.call(routes.SANDBOX, sandbox=request.parameters["sandbox"])
    path = normpath(get_first(request.query, "path") or ".")
    if sandbox.state is SandboxState.PAUSED:
        return request.render(
            "sandbox_paused.html", sandbox=sandbox, path=path, may_resume=request.can(routes.RESUME_SANDBOX)
        )
    files = await request.call(routes.LIST_SANDBOX_FILES, query=FilesQuery(path=path), sandbox=sandbox.id)
    names = [name for name in path.split("/") if name and name != "."]
    start = "/" if path.startswith("/") else ""
    visible = sorted(files, key=lambda file: (file.kind != "directory", file.name))[:ROWS]
    return request.render(
        "sandbox_files.html",
        sandbox=sandbox,
        files=visible,
        more=len(files) - ROWS,
        steps=[Breadcrumb(name, start + "/".join(names[: index + 1])) for index, name in enumerate(names)],
        paths={file.name: normpath(join(path, file.name)) for file in visible},
    )


async def resume(request: PageRequest) -> Response:
    """Resume a sandbox, and show its files."""
    view = await request.call(routes.RESUME_SANDBOX, sandbox=request.parameters["sandbox"])
    path = url_quote(get_first(await request.form(), "path"))
    return request.redirect(f"sandboxes/{view.id}/files?path={path}", f"{view.name or view.id} was resumed.")


async def download(request: PageRequest) -> Response:
    """Stream a file as a download."""
    sandbox, path = request.parameters["sandbox"], get_first(request.query, "path")
    if (await request.call(routes.SANDBOX, sandbox=sandbox)).state is SandboxState.PAUSED:
        return request.redirect(f"sandboxes/{url_quote(sandbox)}/files?path={url_quote(dirname(path))}")
    part = await request.call(routes.READ_SANDBOX_FILE, query=PathQuery(path=path), sandbox=sandbox)

    async def iter_chunks(part: FilePart) -> AsyncIterator[bytes]:
        at = 0
        while part.data:
            yield part.data
            at += len(part.data)
            if at >= part.size:
                return
            part = await request.call(routes.READ_SANDBOX_FILE, query=PathQuery(path=path, at=at), sandbox=sandbox)

    name = url_quote(path.rpartition("/")[2] or "file")
    headers = [*SECURITY_HEADERS, (b"content-disposition", f"attachment; filename*=UTF-8''{name}".encode())]
    return Response(200, content_type="application/octet-stream", headers=headers, chunks=iter_chunks(part))
