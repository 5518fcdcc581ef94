"""Files on their way into a machine and back: what the guest says is not believed."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard.domain.rules.limits import MAX_ARTIFACTS_BYTES
from blixard.execution.backends.microvm import files
from blixard.execution.backends.microvm.files import (
    ChangedFileWriter,
    FileSource,
    FileTransferError,
    FileUpload,
    collect_files,
)
from blixard.execution.vm.guest.protocol import EntryKind, EntryReader, FileEntry, Malformed, encode_attributes


def entry(kind: int, path: str, body: bytes = b"", mode: int = 0o644) -> bytes:
    return FileEntry(kind, path, mode, len(body)).encode() + body


def taken(granted: Path, *stream: bytes) -> ChangedFileWriter:
    returned = ChangedFileWriter({"0": str(granted)})
    try:
        for piece in stream:
            returned.feed(piece)
    finally:
        returned.close()
    return returned


@pytest.fixture
def granted(tmp_path: Path) -> Path:
    place = tmp_path / "granted"
    place.mkdir()
    return place


def test_what_is_gathered_arrives_as_it_was(tmp_path: Path, granted: Path) -> None:
    source = tmp_path / "source"
    (source / "deep/er").mkdir(parents=True)
    (source / "deep/er/file").write_bytes(os.urandom(700_000))
    (source / "empty").touch(mode=0o600)
    (source / "link").symlink_to("deep/er/file")
    os.mkfifo(source / "pipe")
    files = collect_files([FileSource("binds/0", str(source))])
    taken(granted, *files.stream())
    assert (granted / "deep/er/file").read_bytes() == (source / "deep/er/file").read_bytes()
    assert (granted / "empty").stat().st_mode & 0o777 == 0o600
    assert (granted / "link").readlink() == Path("deep/er/file")
    assert not (granted / "pipe").exists()


def test_times_are_sent(tmp_path, granted):
    (tmp_path / "source/deep").mkdir(parents=True)
    (tmp_path / "source/deep/link").symlink_to("nothing")
    for name in ("deep/link", "deep"):
        os.utime(tmp_path / "source" / name, ns=(0, 0), follow_symlinks=False)
    files = collect_files([FileSource("binds/0", str(tmp_path / "source"))])
    taken(granted, *files.stream())
    assert [(granted / name).lstat().st_mtime_ns for name in ("deep/link", "deep")] == [0, 0]


def test_attributes_stay_within_the_grant(tmp_path, granted):
    for path in (tmp_path / "outside", granted / "hidden", granted / "shared"):
        path.mkdir()
        path.chmod(0o2750)
    (granted / "link").symlink_to(tmp_path / "outside")
    returned = ChangedFileWriter({"0": str(granted)}, hidden=[str(granted / "hidden")])
    for name in ("link", "hidden", "shared", "missing/too"):
        returned.feed(encode_attributes(f"binds/0/{name}", 0o5077, 5))
    found = [(granted / name).stat() for name in ("link", "hidden", "shared")]
    assert [each.st_mode & 0o7777 for each in found] == [0o2750, 0o2750, 0o2577]
    assert [each.st_mtime_ns == 5 for each in found] == [False, False, True]


def test_a_file_that_breaks_a_limit_comes_by_name_and_size(granted: Path) -> None:
    taken(granted, FileEntry(EntryKind.HOLLOW, "binds/0/huge", 0o600, (1 << 64) - 1).encode())
    found = (granted / "huge").stat()
    assert found.st_size > MAX_ARTIFACTS_BYTES
    assert found.st_blocks == 0


def test_inputs_bring_their_directories_once(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("x")
    sources = [FileSource(f"work/a/b/{name}", str(tmp_path / "f")) for name in ("1", "2")]
    names = [item.name for item in collect_files(sources).items]
    assert names == ["work/a", "work/a/b", "work/a/b/1", "work/a/b/2"]


def test_a_file_that_shrinks_meanwhile_keeps_its_announced_size(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"x" * 1000)
    files = collect_files([FileSource("work/f", str(tmp_path / "f"))])
    (tmp_path / "f").write_bytes(b"y")
    reader = EntryReader(10_000)
    content = [item for piece in files.stream() for item in reader.feed(piece) if isinstance(item, bytes)]
    assert len(b"".join(content)) == 1000
    assert reader.is_between_entries


def test_more_than_the_limit_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "MAX_SENT_BYTES", 10)
    (tmp_path / "f").write_bytes(b"x" * 10)
    assert collect_files([FileSource("work/f", str(tmp_path / "f"))]).size == 10
    (tmp_path / "f").write_bytes(b"x" * 11)
    with pytest.raises(FileTransferError, match="too large to copy"):
        collect_files([FileSource("work/f", str(tmp_path / "f"))])


def test_a_device_is_refused() -> None:
    with pytest.raises(FileTransferError, match="not a regular file or directory"):
        collect_files([FileSource("binds/0", "/dev/null")])


@pytest.mark.parametrize("path", ["code/x", "binds/1/x", "binds", "elsewhere/0/x"])
def test_what_was_not_granted_is_not_written(granted: Path, path: str) -> None:
    with pytest.raises(Malformed):
        taken(granted, entry(EntryKind.FILE, path, b"x"))


def test_a_link_in_the_way_is_not_followed(tmp_path: Path, granted: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "file").write_text("safe")
    taken(granted, entry(EntryKind.LINK, "binds/0/way", str(outside).encode()))
    with pytest.raises(OSError):
        taken(granted, entry(EntryKind.FILE, "binds/0/way/file", b"evil"))
    taken(granted, entry(EntryKind.LINK, "binds/0/file", str(outside / "file").encode()))
    taken(granted, entry(EntryKind.FILE, "binds/0/file", b"mine"))
    assert (outside / "file").read_text() == "safe"
    assert (granted / "file").read_bytes() == b"mine"
    assert not (granted / "file").is_symlink()
    taken(granted, entry(EntryKind.LINK, "binds/0/gone", str(outside / "file").encode()))
    taken(granted, entry(EntryKind.REMOVED, "binds/0/gone"))
    assert (outside / "file").exists()


def test_a_pipe_in_the_way_does_not_hang(granted: Path) -> None:
    os.mkfifo(granted / "pipe")
    with pytest.raises(OSError):
        taken(granted, entry(EntryKind.FILE, "binds/0/pipe", b"x"))


def test_no_bit_that_gives_rights_is_kept(granted: Path) -> None:
    taken(
        granted, entry(EntryKind.FILE, "binds/0/f", b"x", 0o7777), entry(EntryKind.DIRECTORY, "binds/0/d", mode=0o7777)
    )
    assert (granted / "f").stat().st_mode & 0o7000 == 0
    assert (granted / "d").stat().st_mode & 0o7000 == 0


def test_what_was_removed_goes_and_what_was_not_there_is_no_error(granted: Path) -> None:
    (granted / "d").mkdir()
    (granted / "d/f").touch()
    taken(granted, entry(EntryKind.REMOVED, "binds/0/d/f"), entry(EntryKind.REMOVED, "binds/0/d"))
    taken(granted, entry(EntryKind.REMOVED, "binds/0/d"))
    assert list(granted.iterdir()) == []


def test_a_granted_file_is_written_in_place(tmp_path: Path) -> None:
    file = tmp_path / "single"
    file.write_text("longer than before")
    inode = file.stat().st_ino
    taken(file, entry(EntryKind.FILE, "binds/0", b"new"))
    assert file.read_bytes() == b"new"
    assert file.stat().st_ino == inode


def test_what_goes_while_a_granted_directory_is_looked_at_is_left_out(tmp_path: Path) -> None:
    source = tmp_path / "source"
    for name in ("a/inside", "b", "c", "d"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(name)
    items = files._walk(FileSource("binds/0", str(source)))
    assert [next(items).name, next(items).name] == ["binds/0", "binds/0/a"]
    shutil.rmtree(source / "a")
    (source / "b").unlink()
    found = tuple(items)
    assert [item.name for item in found] == ["binds/0/c", "binds/0/d"]
    (source / "c").unlink()
    reader = EntryReader(10_000)
    assert [item for piece in FileUpload(found).stream() for item in reader.feed(piece)][1:-1] == [b"d"]


@pytest.fixture
def ordinary() -> Iterator[Path]:
    """A directory of somebody who is not root, as whom the test goes on."""
    with tempfile.TemporaryDirectory() as name:
        is_root = os.geteuid() == 0
        if is_root:
            os.chown(name, 65534, 65534)
            os.seteuid(65534)
        try:
            yield Path(name)
        finally:
            if is_root:
                os.seteuid(0)


def test_what_we_may_not_read_in_a_granted_directory_is_left_out(ordinary: Path) -> None:
    """A container of yesterday has left files of root in the project: the job may well do without them."""
    (ordinary / "closed").mkdir()
    for path in ("closed/inside", "secret", "zeta"):
        (ordinary / path).write_text(path)
    (ordinary / "secret").chmod(0)
    (ordinary / "closed").chmod(0)
    pieces = list(collect_files([FileSource("binds/0", str(ordinary))]).stream())
    (ordinary / "closed").chmod(0o755)
    reader = EntryReader(10_000)
    found = [item for piece in pieces for item in reader.feed(piece)]
    assert {item.path for item in found if isinstance(item, FileEntry)} == {"binds/0", "binds/0/closed", "binds/0/zeta"}


def test_a_read_only_file_of_ours_that_the_job_has_replaced_comes_back(ordinary: Path) -> None:
    (ordinary / "f").write_text("old")
    (ordinary / "f").chmod(0o444)
    taken(ordinary, entry(EntryKind.FILE, "binds/0/f", b"new", 0o444))
    assert (ordinary / "f").read_text() == "new"
    assert (ordinary / "f").stat().st_mode & 0o777 == 0o444


def test_an_input_that_is_gone_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("x")
    files = collect_files([FileSource("work/f", str(tmp_path / "f"))])
    (tmp_path / "f").unlink()
    with pytest.raises(FileNotFoundError):
        list(files.stream())


def test_a_read_only_directory_comes_back_with_its_files(granted: Path) -> None:
    """Whoever is not root can put nothing into a directory that it may not write itself."""
    taken(granted, entry(EntryKind.DIRECTORY, "binds/0/d", mode=0o555), entry(EntryKind.FILE, "binds/0/d/f", b"x"))
    assert (granted / "d").stat().st_mode & 0o777 == 0o755


def test_what_has_become_something_else_comes_back_so(granted: Path) -> None:
    for name in ("directory", "empty"):
        (granted / name).mkdir()
    (granted / "directory/f").touch()
    (granted / "file").touch()
    (granted / "link").symlink_to("file")
    taken(
        granted,
        entry(EntryKind.REMOVED, "binds/0/directory/f"),
        entry(EntryKind.FILE, "binds/0/directory", b"x"),
        entry(EntryKind.LINK, "binds/0/empty", b"file"),
        entry(EntryKind.DIRECTORY, "binds/0/file", mode=0o755),
        entry(EntryKind.FILE, "binds/0/file/f", b"y"),
        entry(EntryKind.DIRECTORY, "binds/0/link", mode=0o755),
        entry(EntryKind.FILE, "binds/0/link/f", b"z"),
    )
    assert (granted / "directory").read_bytes() == b"x"
    assert (granted / "empty").is_symlink()
    assert (granted / "file/f").read_bytes() == b"y"
    assert (granted / "link/f").read_bytes() == b"z"


def test_what_others_have_changed_meanwhile_is_told_and_a_database_stays(granted: Path) -> None:
    """Two jobs had copies of the same directory: the second one must not take the first one's rows away."""
    for name in ("same", "changed", "shop.db", "live.db", "live.db-wal", "own.db"):
        (granted / name).write_bytes(b"SQLite format 3\0 as it was")
    returned = ChangedFileWriter({"0": str(granted)}, collect_files([FileSource("binds/0", str(granted))]).items)
    log = b"\x37\x7f\x06\x82 of a server that goes on"
    others = {
        "changed": b"by others",
        "made": b"by others",
        "shop.db": b"SQLite format 3\0 and rows",
        "live.db-wal": log,
    }
    for name, data in others.items():
        (granted / name).write_bytes(data)
        os.utime(granted / name, ns=(1, 1))
    returned.feed(entry(EntryKind.REMOVED, "binds/0/live.db-wal"))
    for name in ("same", "changed", "made", "shop.db", "shop.db-wal", "live.db", "own.db", "own.db-wal"):
        returned.feed(entry(EntryKind.FILE, f"binds/0/{name}", b"by the job"))
    returned.close()
    assert returned.replaced == [str(granted / "changed"), str(granted / "made")]
    assert returned.refused == [str(granted / "live.db"), str(granted / "shop.db")]
    assert (granted / "shop.db").read_bytes().endswith(b"rows")
    assert (granted / "live.db-wal").read_bytes() == log
    assert not (granted / "shop.db-wal").exists()
    for name in ("same", "changed", "made", "own.db", "own.db-wal"):
        assert (granted / name).read_bytes() == b"by the job"
