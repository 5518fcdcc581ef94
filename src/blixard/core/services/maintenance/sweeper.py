"""Delete the lock files of processes that were killed before registering or after deregistering."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from blixard.core.storage.repositories.placement import PlacementRepository
from blixard.core.storage.repositories.sessions import SessionRepository
from blixard.system.locks import find_free


class Sweeper:
    """Runs once per start, to clean up after processes that were killed earlier."""

    def __init__(self, sessions: SessionRepository, placement: PlacementRepository, data_dir: Path | None) -> None:
        self._sessions = sessions
        self._placement = placement
        self._data_dir = data_dir

    async def run_once(self) -> dict[str, int]:
        """Delete unheld locks that neither the rescuer nor the adopter tracks, and return their count."""
        if self._data_dir is None:
            return {}
        # List the locks before reading the store: once its lock is free, a process can no longer register.
        sessions, submitters = find_free(self._data_dir / "sessions"), find_free(self._data_dir / "submitters")
        removed = _remove(sessions, "session_", (watched.id for watched in await self._sessions.list_watched()))
        removed += _remove(submitters, "submitter_", await self._placement.list_closed_submitters())
        self._data_dir = None
        return {"locks_removed": removed}


def _remove(free: dict[str, Path], prefix: str, tracked: Iterable[str]) -> int:
    orphaned = {name for name in free if name.startswith(prefix)} - set(tracked)
    for name in orphaned:
        free[name].unlink(missing_ok=True)
    return len(orphaned)
