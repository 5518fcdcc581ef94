"""What is written to a node's directory while it is brought to disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from blixard.system import filesystem


def test_what_a_vanished_file_was_written_into_is_synced_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    database, log = tmp_path / "hiqlite.db", tmp_path / "hiqlite.db-wal"
    for path in (database, log):
        path.touch()
    synced = []

    def sync(path: Path) -> None:
        if path == log:
            log.unlink(missing_ok=True)
            raise FileNotFoundError(path)
        synced.append(path)

    monkeypatch.setattr(filesystem, "sync_path", sync)
    filesystem.sync_tree(tmp_path)
    assert synced == [database, database, tmp_path]
