"""Recognize Litestream beside a standalone database, so that errors can name it."""

from __future__ import annotations

from pathlib import Path

WORKING_DIRECTORY = ".blixard.db-litestream"


def is_replicated(data_dir: Path) -> bool:
    """Return whether Litestream has been used with this data directory. It may not be running."""
    return (data_dir / WORKING_DIRECTORY).is_dir()


def describe_users(data_dir: Path) -> str:
    """Return what may have the database open, for a command that needs it alone."""
    return "Litestream, the server and all local jobs" if is_replicated(data_dir) else "the server and all local jobs"
