"""The files of a box, as its keeper treats them."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import IO

import pytest

from blixard.domain.rules.limits import MIB
from blixard.sandboxes.agent import files
from blixard.sandboxes.agent.messages import ListDirectory, MeasureDeleted, ReadChunk, RemovePath, WriteChunk


def piece(path: Path, data: bytes, *, at: int = 0, last: bool = False, key: str = "file_1") -> WriteChunk:
    return WriteChunk(1, str(path), data, at, last, key)


def test_a_file_appears_whole_and_one_that_is_broken_off_leaves_nothing(tmp_path: Path) -> None:
    uploads, place = files.Uploads(), tmp_path / "new/file"
    uploads.write(piece(place, b"abc"))
    assert list(place.parent.iterdir()) == []
    uploads.write(piece(place, b"cde", at=2))
    uploads.write(piece(place, b"f", at=5, last=True))
    assert list(place.parent.iterdir()) == [place]
    assert place.read_bytes() == b"abcdef"
    assert place.stat().st_mode & 0o777 == 0o644


def test_a_tilde_is_the_home_directory_as_for_a_shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    first = WriteChunk(1, "~/a/one", b"1", 0, True, "file_1", {"~/two": b"2", "./~/three": b"3"})
    files.Uploads().write(first)
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()} == {
        "home/a/one",
        "home/two",
        "~/three",
    }
    assert [entry.name for entry in files.list_directory(ListDirectory(1, "~"))] == ["a", "two"]
    assert [entry.data for entry in files.list_directory(ListDirectory(1, "~/a", ""))] == [b"1"]
    assert files.read_chunk(ReadChunk(1, "~/two", 0)).data == b"2"
    files.remove(RemovePath(1, "~/a"))
    assert not (tmp_path / "home/a").exists()


def test_a_file_that_finds_the_disk_full_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill(source: object, copy: IO[bytes]) -> None:
        del source
        copy.write(b"a part")
        copy.flush()
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("shutil.copyfileobj", fill)
    (tmp_path / "file").write_text("old")
    with pytest.raises(OSError, match="No space left"):
        files.Uploads().write(piece(tmp_path / "file", b"new", last=True))
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("file", "old")]


def test_an_open_file_without_a_name_is_measured_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    look = os.listdir  # a box has only its own processes; those of this machine come and go with files of theirs
    monkeypatch.setattr(os, "listdir", lambda path: [str(os.getpid())] if path == "/proc" else look(path))
    before = files.Uploads().measure_deleted(MeasureDeleted(1))
    place = tmp_path / "file"
    with place.open("wb") as file, place.open("rb"):
        file.write(bytes(8 * MIB))
        file.flush()
        assert files.Uploads().measure_deleted(MeasureDeleted(1)) == before
        place.unlink()
        assert before + 8 * MIB <= files.Uploads().measure_deleted(MeasureDeleted(1)) < before + 9 * MIB


def test_a_stalled_upload_is_discarded_only_when_its_space_is_needed(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    listdir = os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: [str(os.getpid())] if path == "/proc" else listdir(path))
    uploads = files.Uploads()
    before = uploads.measure_deleted(MeasureDeleted(1))
    uploads.write(piece(tmp_path / "file", b"x" * MIB))
    for stalled_after, free, kept in ((1000, 0, True), (0, before + 2 * MIB, True), (0, 0, False)):
        monkeypatch.setattr(files, "STALLED_SECONDS", stalled_after)
        assert (uploads.measure_deleted(MeasureDeleted(1, free)) >= before + MIB) is kept
    assert not uploads.write(piece(tmp_path / "file", b"end", at=MIB, last=True))


def test_a_last_piece_that_comes_again_changes_nothing(tmp_path: Path) -> None:
    uploads, place = files.Uploads(), tmp_path / "file"
    uploads.write(piece(place, b"abc"))
    for _ in range(2):
        uploads.write(piece(place, b"def", at=3, last=True))
    assert place.read_bytes() == b"abcdef"


def test_a_file_whose_beginning_is_gone_is_not_made_up(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("old")
    uploads = files.Uploads()
    for number in range(files.MAX_UPLOADS + 1):
        uploads.write(piece(tmp_path / "file", b"new", key=f"file_{number}"))
    assert not uploads.write(piece(tmp_path / "file", b"end", at=3, last=True, key="file_0"))
    assert (tmp_path / "file").read_text() == "old"
    for number in range(1, files.MAX_UPLOADS + 1):
        uploads.write(piece(tmp_path / "file", b"end", at=3, last=True, key=f"file_{number}"))
    assert (tmp_path / "file").read_text() == "newend"


def test_a_written_file_keeps_the_mode_of_the_one_before(tmp_path: Path) -> None:
    (tmp_path / "tool").touch(mode=0o755)
    (tmp_path / "link").symlink_to("tool")
    files.Uploads().write(piece(tmp_path / "link", b"#!/bin/sh", last=True))
    assert (tmp_path / "tool").read_bytes() == b"#!/bin/sh"
    assert (tmp_path / "tool").stat().st_mode & 0o777 == 0o755
    assert [(entry.name, entry.kind) for entry in files.list_directory(ListDirectory(1, str(tmp_path)))] == [
        ("link", "link"),
        ("tool", "file"),
    ]


@pytest.mark.parametrize(("seconds", "year"), [(1e12, 9999), (-1e12, 2)])
def test_files_of_any_date_are_listed(seconds: float, year: int) -> None:
    status = SimpleNamespace(st_mtime=seconds, st_mode=0o100644, st_size=1)
    entry = SimpleNamespace(name="file", stat=lambda *, follow_symlinks: status)
    assert files._to_directory_entry(entry).changed_at.astimezone().year == year


@pytest.mark.parametrize("path", ["/proc/version", "/proc/sys/kernel/random/boot_id", "/sys/class/net/lo/mtu"])
def test_generated_files(path, monkeypatch):
    chunk, content = files.read_chunk(ReadChunk(1, path, 1)), Path(path).read_bytes()
    assert (chunk.data, chunk.size) == (content[1:], len(content))
    monkeypatch.setattr(files, "MAX_GENERATED_BYTES", 1)
    with pytest.raises(ValueError, match="read it with a command"):
        files.read_chunk(ReadChunk(1, path, 0))
