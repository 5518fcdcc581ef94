"""What a job has written in a user's output directory, where others work, too."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from blixard.domain.rules.limits import LARGE_ARTIFACT_BYTES, MAX_ARTIFACTS_BYTES
from blixard.execution.backends.files import output_limits
from blixard.execution.backends.files.output_files import copy_modified_files, copy_output

NOBODY = 65534


@pytest.fixture
def place() -> Iterator[Path]:
    """Return a directory of an ordinary user, who we are until the test has ended: root may read everything."""
    with tempfile.TemporaryDirectory() as directory:
        was = os.geteuid()
        if was == 0:
            os.chown(directory, NOBODY, NOBODY)
            os.seteuid(NOBODY)
        try:
            yield Path(directory)
        finally:
            os.seteuid(was)


def test_what_is_gone_or_another_s_is_passed_over(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (place / "out" / "theirs").mkdir(parents=True)
    (place / "out" / "theirs.txt").touch(mode=0)
    (place / "out" / "mine.txt").write_text("mine")
    (place / "out" / "theirs").chmod(0)
    (place / "target").mkdir()
    list_now = os.listdir
    monkeypatch.setattr(os, "listdir", lambda directory: [*list_now(directory), "a.tmp"])
    copy_modified_files(str(place / "out"), str(place / "target"), 0)
    (place / "out" / "theirs").chmod(0o700)
    monkeypatch.undo()
    assert {path.name: path.read_text() for path in (place / "target").iterdir()} == {"mine.txt": "mine"}


def test_what_the_job_has_put_into_its_own_directory_stays(place: Path) -> None:
    (place / "out" / "a").mkdir(parents=True)
    (place / "out" / "a" / "b.txt").write_text("theirs")
    (place / "out" / "c.txt").write_text("theirs")
    (place / "target").mkdir()
    (place / "target" / "a").write_text("own")
    copy_modified_files(str(place / "out"), str(place / "target"), 0)
    assert {path.name: path.read_text() for path in (place / "target").iterdir()} == {"a": "own", "c.txt": "theirs"}


def test_hard_links_do_not_multiply_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(output_limits, "LARGE_BLOB_BYTES", 0)
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_blocks=1, f_frsize=4))
    (tmp_path / "out").mkdir()
    (tmp_path / "out/a").write_text("data")
    for name in "bc":
        (tmp_path / "out" / name).hardlink_to(tmp_path / "out/a")
    directory = os.open(tmp_path, os.O_RDONLY)
    copy_output(directory, str(tmp_path / "copy"))
    os.close(directory)
    assert (tmp_path / "copy/a").read_text() == "data"
    assert (tmp_path / "copy/b").stat().st_size > MAX_ARTIFACTS_BYTES
    assert not (tmp_path / "copy/c").exists()


def test_a_large_file_of_the_user_is_not_copied(tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/a").touch()
    with (tmp_path / "out/b").open("wb") as file:
        file.truncate(LARGE_ARTIFACT_BYTES + 1)
    copy_modified_files(str(tmp_path / "out"), str(tmp_path / "copy"), since=0)
    assert [path.name for path in (tmp_path / "copy").iterdir()] == ["a"]
