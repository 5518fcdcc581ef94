"""A job that a server commits on its event loop survives the end of the process or the power at any moment."""

from __future__ import annotations

import shutil
from pathlib import Path

import apsw
import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite import writer
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import submit
from tests.faults.lossy_disk import KILLED, MODES, LossyDisk, LossyVFS
from tests.seeds import seeded

JOBS = 5
MIN_CUTS = 300


class Cuts:
    """Ends everything at each call of the disk, and looks at what the next process would find."""

    def __init__(self, disk: LossyDisk, database: Path, scratch: Path) -> None:
        self._disk = disk
        self._database = database
        self._target = scratch / "cut"
        self._chance = seeded(5)
        self.submitted: list[str] = []
        self.count = 0

    def cut(self) -> None:
        promised = list(self.submitted)
        for mode in (KILLED, *MODES):
            self._target.mkdir()
            self._disk.cut(self._database, self._target, mode, self._chance)
            self._look(promised)
            shutil.rmtree(self._target)
            self.count += 1

    def _look(self, promised: list[str]) -> None:
        connection = apsw.Connection(str(self._target / "cut.db"))
        try:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            found = [row[0] for row in connection.execute("SELECT id FROM jobs ORDER BY seq")]
            told = [
                row[0] for row in connection.execute("SELECT job_id FROM events WHERE type = 'submitted' ORDER BY seq")
            ]
            assert found[: len(promised)] == promised
            assert len(found) <= len(promised) + 1  # one may be on disk without an answer
            assert told == found
            assert connection.execute("SELECT total(n) FROM class_counts").fetchall() == [(len(found),)]
        finally:
            connection.close()


async def test_a_job_is_on_disk_when_submit_returns_whatever_ends_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_INLINE_SECONDS", float("inf"))  # each cut takes longer than a commit may
    disk = LossyDisk()
    vfs = LossyVFS("lossy-single", disk)
    path = tmp_path / "data" / "blixard.db"
    database = SqliteDatabase(path, vfs="lossy-single", checkpoint_pages=30, is_long_lived=True)
    blobs, logs = LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    plane = build_control_plane(database, blobs, logs, ControlPlaneConfig(data_dir=tmp_path), FakeClock())
    await plane.open()
    cuts = Cuts(disk, path, tmp_path)
    cuts.submitted += await submit(plane)  # stores what the others share
    disk.on_call = cuts.cut
    for _ in range(JOBS):
        cuts.submitted += await submit(plane)
    disk.on_call = None
    await plane.close()
    vfs.unregister()
    assert cuts.count >= MIN_CUTS
