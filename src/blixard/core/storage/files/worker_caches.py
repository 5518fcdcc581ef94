"""Find and delete the copies of blobs that workers keep in a data directory.

A worker names each cached file, unpacked bundle, input directory and compiled module by the digest of its blob, and
fetches it again if it is missing.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from blixard.system.locks import is_free

_DIGEST = re.compile("[0-9a-f]{64}")


class WorkerCache(msgspec.Struct, frozen=True):
    """Directories with cached blobs, and the session of the worker that is using them, if it is known."""

    directories: list[Path]
    session: str = ""


def list_caches(data_dir: Path) -> list[WorkerCache]:
    homes = [WorkerCache(list(home.glob("files/*/")), _read_session(home)) for home in data_dir.glob("scratch/home_*/")]
    downloads = [WorkerCache([path], _read_session(path)) for path in data_dir.glob("worker-cache/*/")]
    return [*homes, *downloads, WorkerCache([data_dir / "wasm-cache"])]


def _read_session(directory: Path) -> str:
    lock = directory.with_suffix(".lock")
    with suppress(FileNotFoundError):
        return "" if is_free(lock) else lock.read_text()
    return ""


def list_entries(directories: Iterable[Path]) -> dict[str, list[Path]]:
    """Return the entries of caches by digest."""
    entries: dict[str, list[Path]] = {}
    for directory in directories:
        for path in directory.glob("*"):
            if digest := _DIGEST.match(path.name):
                entries.setdefault(digest[0], []).append(path)
    return entries


def delete_entries(paths: Iterable[Path]) -> None:
    """Raises ``OSError``."""
    for path in paths:
        with suppress(FileNotFoundError):  # Its worker has evicted it.
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
