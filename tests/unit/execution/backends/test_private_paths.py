"""A virtual machine neither gets nor changes Blixard's own data through a grant of a parent directory."""

from __future__ import annotations

import pytest

from blixard.domain.grants import Grants
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.guest.protocol import EntryKind, FileEntry, Malformed
from blixard.execution.vm.backend.files import ChangedFileWriter
from blixard.execution.vm.backend.plan import plan_job


@pytest.fixture
def plan(tmp_path):
    home = tmp_path / "home"
    (home / "state" / "data").mkdir(parents=True)
    for name in ("state/data/blixard.db", "key"):
        (home / name).write_text("SECRET")
    (home / "notes").write_text("visible")
    settings = BackendSettings(scratch=tmp_path, private_paths=(f"{home}/state/data", f"{home}/key"))
    spec = JobSpec(name="test", payload=CommandPayload(argv=("true",)), grants=Grants(write=(str(home),)))
    return plan_job(Execution(ref=AttemptRef("default", "job_1", 1), spec=spec), settings)


def write_back(plan, kind, path):
    files = ChangedFileWriter(plan.returned, plan.files.items, plan.hidden)
    try:
        files.feed(FileEntry(kind, f"binds/0/{path}", 0o700).encode())
    finally:
        files.close()


def test_hidden_paths_are_sent_empty(plan):
    sent = b"".join(plan.files.stream())
    assert b"visible" in sent
    assert b"SECRET" not in sent
    assert b"blixard.db" not in sent


@pytest.mark.parametrize(
    ("kind", "path"),
    [
        (EntryKind.FILE, "state/data/blixard.db"),
        (EntryKind.DIRECTORY, "state/data"),
        (EntryKind.REMOVED, "key"),
        (EntryKind.FILE, "state"),
    ],
)
def test_hidden_paths_and_their_parents_are_not_replaced(plan, kind, path):
    with pytest.raises(Malformed, match="Blixard's own data"):
        write_back(plan, kind, path)


def test_files_next_to_a_hidden_path_are_written(plan, tmp_path):
    write_back(plan, EntryKind.DIRECTORY, "state")
    write_back(plan, EntryKind.FILE, "state/database")
    assert (tmp_path / "home" / "state" / "database").exists()
