"""Files on their way into a machine and back: what the guest says is not believed."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from blixard.domain.rules.limits import MAX_ARTIFACTS_BYTES
from blixard.execution.guest.files import ChangedFiles
from blixard.execution.guest.protocol import EntryKind, EntryReader, FileEntry, Malformed, encode_attributes
from blixard.execution.vm.backend import files
from blixard.execution.vm.backend.files import (
    ChangedFileWriter,
    FileSource,
    FileTransferError,
    FileUpload,
    collect_files,
)


def entry(kind: int, path: str, body: bytes = b"", mode: int = 0o644) -> bytes:
    return FileEntry(kind, path, mode, len(body)).encode() + body


def send(granted: Path, **options) -> ChangedFileWriter:
    """Return the writer of a job that has just received its copy."""
    upload = collect_files([FileSource("binds/0", str(granted))])
    returned = ChangedFileWriter({"0": str(granted), "out": str(granted.parent / "out")}, upload.items, **options)
    list(upload.stream(returned.seen))
    return returned


def write_back(returned: ChangedFileWriter, *stream: bytes) -> ChangedFileWriter:
    try:
        for piece in stream:
            returned.feed(piece)
        returned.finish()
    finally:
        returned.close()
    return returned


def taken(granted: Path, *stream: bytes) -> ChangedFileWriter:
    return write_back(send(granted), *stream)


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
    returned = send(granted, hidden=[str(granted / "hidden")])
    for name in ("link", "hidden", "shared", "missing/too"):
        returned.feed(encode_attributes(f"binds/0/{name}", 0o5077, 5))
    returned.finish()
    found = [(granted / name).stat() for name in ("link", "hidden", "shared")]
    assert [each.st_mode & 0o7777 for each in found] == [0o2750, 0o2750, 0o2077]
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
    assert taken(granted, entry(EntryKind.FILE, "binds/0/way/file", b"evil")).conflicts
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
    assert taken(granted, entry(EntryKind.FILE, "binds/0/pipe", b"x")).conflicts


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


def read_tree(directory: Path) -> dict[str, bytes | str | None]:
    """Return each entry's content or target, with the random part of a conflict's name removed."""
    return {
        re.sub("-[0-9a-f]{8}", "", str(path.relative_to(directory))): (
            str(path.readlink()) if path.is_symlink() else path.read_bytes() if path.is_file() else None
        )
        for path in directory.rglob("*")
    }


def create(path: Path, kind: str, content: str) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)
    if kind == "file":
        path.write_text(content)
    elif kind == "link":
        path.symlink_to(content)
    elif kind == "directory":
        path.mkdir()
        (path / "inner").write_text(content)


KINDS = ("nothing", "file", "link", "directory")


@pytest.mark.parametrize("job", KINDS)
@pytest.mark.parametrize("host", ["unchanged", *KINDS])
@pytest.mark.parametrize("first", KINDS)
def test_neither_side_loses_data(tmp_path: Path, granted: Path, first: str, host: str, job: str) -> None:
    create(granted / "x", first, "first")
    copy = shutil.copytree(granted, tmp_path / "guest/binds/0", symlinks=True)
    changes = ChangedFiles(str(tmp_path / "guest"), frozenset({"0"}))
    changes.snapshot()
    returned = send(granted)
    create(copy / "x", job, "the job's")
    (copy / "z").write_text("later")
    if host != "unchanged":
        create(granted / "x", host, "the host's")
    hosts = read_tree(granted)
    write_back(returned, *changes.stream())
    found = read_tree(granted)
    if host in {"unchanged", "nothing"}:
        assert (found, returned.conflicts) == (read_tree(copy), {})
    else:
        assert hosts.items() <= found.items()
        assert set(read_tree(copy).values()) <= set(found.values())
        assert bool(returned.conflicts) == (not first == job == "nothing")
        assert all(os.path.lexists(path) for path in returned.conflicts.values() if path)


def test_an_edit_that_restores_the_mtime_is_a_conflict(granted: Path) -> None:
    file = granted / ("f" * 255)
    file.write_text("first")
    returned, before = send(granted), file.stat()
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_text("other")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    write_back(returned, entry(EntryKind.FILE, f"binds/0/{file.name}", b"job"))
    assert read_tree(granted) == {file.name: b"other", "0.conflict": b"job"}


def test_an_edit_while_the_jobs_version_arrives_is_a_conflict(granted: Path) -> None:
    (granted / "f").write_text("first")
    returned, stream = send(granted), entry(EntryKind.FILE, "binds/0/f", b"job")
    returned.feed(stream[:-1])
    (granted / "f").write_text("host")
    write_back(returned, stream[-1:])
    assert read_tree(granted) == {"f": b"host", "f.conflict": b"job"}


def test_a_truncated_stream_fails_and_replaces_nothing(granted: Path) -> None:
    (granted / "f").write_text("first")
    with pytest.raises(OSError, match="only a part"):
        taken(granted, entry(EntryKind.FILE, "binds/0/f", b"job")[:-1])
    assert read_tree(granted) == {"f": b"first"}


def test_changes_that_lose_nothing_are_no_conflict(tmp_path: Path, granted: Path) -> None:
    for name in ("touched", "linked", "only-host"):
        (granted / name).write_text("first")
    returned = send(granted)
    os.utime(granted / "touched", ns=(1, 1))
    (tmp_path / "backup").hardlink_to(granted / "linked")
    (granted / "only-host").write_text("host")
    (granted / "both").write_text("job")
    contents = {"touched": b"job", "linked": b"job", "only-host": b"first", "both": b"job"}
    modes = {name: (granted / name).stat().st_mode for name in contents}
    write_back(returned, *(entry(EntryKind.FILE, f"binds/0/{name}", contents[name], modes[name]) for name in contents))
    assert (read_tree(granted), returned.conflicts) == (contents | {"only-host": b"host"}, {})
    assert (tmp_path / "backup").read_text() == "first"


def test_the_jobs_version_of_a_granted_file_becomes_an_artifact(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("first")
    returned = send(tmp_path / "f")
    (tmp_path / "f").write_text("host")
    write_back(returned, entry(EntryKind.FILE, "binds/0", b"job"), encode_attributes("binds/0", 0o644, 5))
    assert read_tree(tmp_path) == {"f": b"host", "out": None, "out/f.conflict": b"job"}


def test_an_unreadable_file_is_not_replaced(ordinary: Path) -> None:
    (ordinary / "f").write_text("host")
    (ordinary / "f").chmod(0o200)
    taken(ordinary, entry(EntryKind.FILE, "binds/0/f", b"job"))
    (ordinary / "f").chmod(0o600)
    assert read_tree(ordinary) == {"f": b"host", "f.conflict": b"job"}


def test_the_modes_of_directories_are_merged(ordinary: Path) -> None:
    modes = {"job": (0o755, 0), "job/inner": (0o755, 0o100), "host": (0o700, 0o755), "both": (0o700, 0o777)}
    for name in modes:
        (ordinary / name).mkdir()
        (ordinary / name).chmod(0o755)
    returned = send(ordinary)
    for name, (host, _) in modes.items():
        (ordinary / name).chmod(host)
    write_back(returned, *(encode_attributes(f"binds/0/{name}", job, 5) for name, (_, job) in modes.items()))
    found = {}
    for name in modes:
        found[name] = (ordinary / name).stat().st_mode & 0o777
        (ordinary / name).chmod(0o755)
    assert found == {"job": 0, "job/inner": 0o100, "host": 0o700, "both": 0o700}
    assert returned.conflicts == {str(ordinary / "both"): None}


def test_a_mode_that_cannot_be_set_fails(granted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (granted / "f").write_text("first")
    (granted / "f").chmod(0o666)
    monkeypatch.setattr(os, "fchmod", Mock(side_effect=PermissionError))  # as for another user's file
    taken(granted, entry(EntryKind.FILE, "binds/0/f", b"second", 0o666))
    with pytest.raises(PermissionError):
        taken(granted, entry(EntryKind.FILE, "binds/0/f", b"third", 0o755))
    assert (granted / "f").read_text() == "second"


def test_of_simultaneous_write_backs_one_wins(granted: Path) -> None:
    (granted / "f").write_text("first")
    writers = [send(granted) for _ in range(8)]
    contents = [bytes([number]) * 2_000_000 for number in range(8)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write_back, writers, [entry(EntryKind.FILE, "binds/0/f", each) for each in contents]))
    assert sorted(path.read_bytes() for path in granted.iterdir()) == contents


def test_the_files_of_a_database_stay_together(granted: Path) -> None:
    for name in ("live.db", "live.db-wal", "own.db"):
        (granted / name).write_bytes(b"SQLite format 3\0 as it was")
    returned, log = send(granted), b"\x37\x7f\x06\x82 of a server that goes on"
    (granted / "live.db-wal").write_bytes(log)
    names = ("live.db", "live.db-shm", "own.db", "own.db-wal")
    stream = [entry(EntryKind.FILE, f"binds/0/{name}", b"job") for name in names]
    write_back(returned, entry(EntryKind.REMOVED, "binds/0/live.db-wal"), *stream)
    jobs = dict.fromkeys(("live.db.conflict", "live.db.conflict-shm", "own.db", "own.db-wal"), b"job")
    assert read_tree(granted) == jobs | {"live.db": b"SQLite format 3\0 as it was", "live.db-wal": log}
