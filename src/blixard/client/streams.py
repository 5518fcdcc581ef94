"""Follows a job's stream page by page."""

from __future__ import annotations

from collections.abc import Callable

from blixard.errors import StreamRestarted
from blixard.protocol.jobs import StreamPage


class StreamCursor:
    """A reader's place in a stream. Without ``on_restart``, a restart is an error."""

    def __init__(self, on_restart: Callable[[], object] | None) -> None:
        self._on_restart = on_restart
        self.after = 0
        self.since = 0
        self.has_ended = False

    def advance(self, page: StreamPage) -> None:
        self.after, self.since, self.has_ended = page.position, page.since, page.ended

    def restart(self, error: StreamRestarted) -> object:
        """Go back to the start, and return the result of ``on_restart``."""
        if self._on_restart is None:
            raise error
        self.after = self.since = 0
        return self._on_restart()
