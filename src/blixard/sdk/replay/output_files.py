"""Records the files that a workflow's steps create in ``out/``, which a replay has lost and does not write again."""

from __future__ import annotations

import itertools
import os
from collections.abc import Container

from blixard.domain.artifact import OUTPUT_VARIABLE
from blixard.domain.job_io.workflow_call import EntryKind
from blixard.errors import UnsafeRun
from blixard.sdk.replay.journal import Journal
from blixard.sdk.replay.notices import MAX_NAMES

MAX_LISTED = 1_000
"""Each step lists the directory, so steps are no longer watched once it has this many files."""


class OutputFiles:
    """Keys are those of the steps in the journal."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._root = os.fsencode(os.environ.get(OUTPUT_VARIABLE, ""))
        self._listed: set[bytes] = set()
        self._created: dict[str, list[bytes]] = {}
        """The files of the steps that this attempt has run."""

    def begin_step(self) -> None:
        if self._is_watching():
            self._listed = self._list()

    def end_step(self, key: str) -> None:
        """Durably record the files that have appeared since the latest step began or ended."""
        if not self._is_watching():
            return
        length, before, self._listed = self._journal.length, self._listed, self._list()
        self._record(key, sorted(self._listed - before)[:MAX_NAMES])
        self.forget_deleted(self._listed)
        if self._journal.length > length:
            self._journal.flush()

    def forget_deleted(self, present: Container[bytes] = ()) -> None:
        """Record that the code has deleted files that this attempt's steps created."""
        for key, names in list(self._created.items()):
            self._record(key, [name for name in names if name in present or self._exists(name)])

    def check_missing(self) -> None:
        """Raise ``UnsafeRun`` if a skipped step has created a file that does not exist."""
        for key, names in self._journal.step_files.items():
            command = None if key in self._created else self._journal.find_command(key)
            if command is not None and (missing := [name for name in names if not self._exists(name)]):
                files = ", ".join(repr(f"out/{os.fsdecode(name)}") for name in missing)
                raise UnsafeRun(
                    f"a replay has lost {files}, which {command.call}{command.line} wrote in an earlier attempt",
                    hint="write output files in a child, or outside steps after the last wait",
                )

    def _record(self, key: str, names: list[bytes]) -> None:
        if names:
            self._created[key] = names
        if names != self._journal.step_files.get(key, []):
            self._journal.append(EntryKind.DISCARDED, key, names)

    def _is_watching(self) -> bool:
        return bool(self._root) and len(self._listed) < MAX_LISTED

    def _list(self) -> set[bytes]:
        paths = (directory + b"/" + name for directory, _, names in os.walk(self._root) for name in names)
        return {path.removeprefix(self._root).lstrip(b"/") for path in itertools.islice(paths, MAX_LISTED)}

    def _exists(self, name: bytes) -> bool:
        return os.path.lexists(self._root + b"/" + name)
