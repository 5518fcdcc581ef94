"""Creates directories and links in a sandbox, and sets modes."""

from __future__ import annotations

import posixpath
import shlex

from blixard.client.sandboxes import START_SECONDS, SandboxCalls
from blixard.domain.identifiers.ids import check_id
from blixard.protocol import routes
from blixard.protocol.boxes import ArrangeFilesRequest


async def arrange_files(calls: SandboxCalls, sandbox: str, request: ArrangeFilesRequest) -> None:
    link = calls._link  # noqa: SLF001 -- private only to users
    await link.call(routes.ARRANGE_SANDBOX_FILES, request, wait=START_SECONDS, sandbox=check_id(sandbox))


def quote_path(path: str) -> str:
    """Quote a path for the shell, so that it means the same as in a file call and is never an option."""
    if path == "~" or path.startswith("~/"):
        return f"~/{shlex.quote(path[2:])}"
    return shlex.quote(posixpath.join(".", path))
