"""Makes a stopped sandbox's files survive a power failure."""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from blixard.system.filesystem import sync_file_system, sync_path

MAX_FSYNCS = 100
"""For more files, one ``syncfs`` is usually faster, although it also waits for what other programs have written."""
MARGIN_SECONDS = 2.0
"""Some file systems round their times down."""


def sync_tree(directory: Path, since: float = 0.0) -> None:
    """Write a directory's tree to disk, except what has not changed after the Unix time ``since``."""
    try:
        changed = list(itertools.islice(_find_changed(str(directory), since - MARGIN_SECONDS), MAX_FSYNCS + 1))
    except OSError:  # A directory is unreadable, or nested too deeply.
        changed = None
    if changed is None or len(changed) > MAX_FSYNCS or not all(os.access(path, os.R_OK) for path in changed):
        sync_file_system(directory)
        return
    for path in (*changed, directory.parent):
        sync_path(path)


def _find_changed(top: str, since: float) -> Iterator[Path]:
    """Yield regular files and directories. Syncing a directory covers its other entries."""
    yield Path(top)
    directories = [top]
    while directories:
        with os.scandir(directories.pop()) as entries:
            for entry in entries:
                status = entry.stat(follow_symlinks=False)
                is_directory = stat.S_ISDIR(status.st_mode)
                if is_directory:
                    directories.append(entry.path)
                if status.st_ctime >= since and (is_directory or stat.S_ISREG(status.st_mode)):
                    yield Path(entry.path)
