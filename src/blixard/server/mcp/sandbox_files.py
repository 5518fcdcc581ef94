"""Access to a sandbox's files on behalf of one tool call."""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from typing import TypeVar

from blixard.client.blocking import Client
from blixard.client.sandbox_trees import arrange_files
from blixard.client.sandboxes import SandboxCalls, read_parts
from blixard.errors import Conflict, InvalidRequest, LimitExceeded, NotFound
from blixard.protocol.boxes import ArrangeFilesRequest, FileView
from blixard.sdk.async_sandbox import AsyncCommands, find_directory, read_pages
from blixard.sdk.copying.rules import check_entry
from blixard.server.mcp.messages import ToolCall

R = TypeVar("R")
MAX_ENTRIES = 500_000
"""Maximum number of files and directories in a copy, and in the record of a sandbox's copies."""
MAX_PROBLEM = 300
"""Maximum number of characters that are reported of a script's errors."""


class SandboxFiles:
    """A sandbox's files. Cancelling ``call`` makes the current operation, and all later ones, raise ``Conflict``."""

    def __init__(self, client: Client, sandbox_id: str, call: ToolCall) -> None:
        self.id = sandbox_id
        self._client = client
        self._call = call

    def check_cancelled(self) -> None:
        if self._call.cancelled.is_set():
            raise Conflict("the call was cancelled")

    def _run(self, work: Callable[[SandboxCalls], Coroutine[None, None, R]]) -> R:
        self.check_cancelled()
        working = self._client.begin(lambda client: work(client.sandboxes))
        self._call.stop = working.cancel
        if self._call.cancelled.is_set():  # cancelled before call.stop was set
            working.cancel()
        try:
            return working.result()
        except CancelledError:
            raise Conflict("the call was cancelled") from None

    def read(self, path: str) -> bytes:
        return self._run(lambda boxes: boxes.read(self.id, path))

    def read_with_mode(self, path: str) -> tuple[bytes, int | None]:
        async def read(boxes: SandboxCalls) -> tuple[bytes, int | None]:
            parts = [part async for part in read_parts(boxes, self.id, path)]
            return b"".join(part.data for part in parts), parts[0].mode

        return self._run(read)

    def write(self, path: str, data: bytes) -> None:
        self._run(lambda boxes: boxes.write(self.id, path, data))

    def write_despite_cancel(self, path: str, data: bytes) -> None:
        self._client.sandboxes.write(self.id, path, data)

    def write_batch(self, batch: Mapping[str, bytes]) -> None:
        """Write the files that ``next_batch`` returned."""
        *small, last = batch.items()
        if small:
            self._run(lambda boxes: boxes.write_all(self.id, dict(small)))
        self.write(*last)

    def remove(self, path: str) -> None:
        """Remove a file or directory if it exists."""
        with contextlib.suppress(InvalidRequest, NotFound):
            self._run(lambda boxes: boxes.remove(self.id, path))

    def list_directory(self, path: str) -> list[FileView]:
        return self._run(lambda boxes: boxes.files(self.id, path))

    def find_directory(self, path: str) -> tuple[bool, int | None]:
        """Return whether a path is a directory, and its mode if that is known."""
        return self._run(lambda boxes: find_directory(boxes, self.id, path))

    def is_directory(self, path: str) -> bool:
        return self.find_directory(path)[0]

    def arrange(self, request: ArrangeFilesRequest) -> None:
        self._run(lambda boxes: arrange_files(boxes, self.id, request))

    def read_directory(self, path: str) -> Iterator[FileView]:
        """Yield a directory's entries, with the content of small files."""
        pages: AsyncIterator[Sequence[FileView]] | None = None

        async def read_page(boxes: SandboxCalls) -> Sequence[FileView]:
            nonlocal pages
            pages = pages or read_pages(boxes, self.id, path)
            async for page in pages:  # In Python 3.11.2, `anext` with a default raises SystemError here.
                return page
            return ()

        while page := self._run(read_page):
            yield from page

    def walk(self, root: str, is_wanted: Callable[[str], bool]) -> Iterator[tuple[str, FileView, bytes]]:
        """Yield the relative path, description and content of each entry below ``root``, parents first.

        ``is_wanted`` receives each relative path. A directory that it rejects is not entered.
        """
        pending = [""]
        count = 0
        while pending:
            directory = pending.pop()
            for entry in self.read_directory(posixpath.join(root, directory)):
                count += 1
                check_entry_count(count)
                name = posixpath.join(directory, entry.name)
                if not is_wanted(name):
                    continue
                check_entry(entry)
                if entry.kind == "directory":
                    pending.append(name)
                is_unread = entry.kind == "file" and entry.data is None
                data = self.read(posixpath.join(root, name)) if is_unread else entry.data
                yield name, entry, data or b""

    def run_script(self, script: str) -> str:
        """Run a shell script. Return its errors, or an empty string if it succeeded."""
        try:
            done = self._run(lambda boxes: AsyncCommands(boxes, self.id).run(["/bin/sh"], stdin=script))
        except (InvalidRequest, LimitExceeded) as error:  # The image has no shell, or too many programs run.
            return str(error)
        if done.exit_code == 0:
            return ""
        return done.stderr.strip()[:MAX_PROBLEM] or f"exit code {done.exit_code}"


def check_entry_count(count: int) -> None:
    if count > MAX_ENTRIES:
        raise LimitExceeded(
            f"a sandbox can exchange at most {MAX_ENTRIES} files and directories",
            hint="exclude some of them, combine them into an archive, or use another sandbox",
        )
