"""A checkpoint gives back its directory, and names what it leaves out."""

import os
import stat

import pytest

from blixard.domain.job_io.checkpoint import DirectoryEntry
from blixard.domain.rules.run_age import RunAge
from blixard.errors import InvalidRequest, UnsafeRun
from blixard.execution.backends.executor.output_metadata import apply_entries, list_entries
from tests.waiting import until


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


def restore(out, max_bytes=10_000, age=RunAge.CURRENT):
    entries, dropped = list_entries(str(out), max_bytes, age)
    copy = out.with_name("copy")
    copy.mkdir()
    for path in sorted(out.iterdir()):
        if stat.S_ISREG(path.lstat().st_mode):
            (copy / path.name).write_bytes(path.read_bytes())
    apply_entries(str(copy), entries)
    return copy, dropped


def describe(root):
    return {path.relative_to(root): (path.lstat().st_mode, path.lstat().st_mtime_ns) for path in root.rglob("*")}


def test_links_modes_and_times_return(out):
    (out / "logs/empty").mkdir(mode=0o750, parents=True)
    (out / "run").touch(mode=0o755)
    (out / "hard").hardlink_to(out / "run")
    links = {"last": "run", "logs/up": "../last", "dangling": "next", "folder": "logs", "loop": "loop"}
    for name, target in (links | {"absolute": out / "last", "around": "../out/run"}).items():
        (out / name).symlink_to(target)
    for number, path in enumerate(out.rglob("*")):
        os.utime(path, ns=(number, number), follow_symlinks=False)
    copy, dropped = restore(out)
    assert not dropped
    assert describe(copy) == describe(out)
    links |= {"absolute": str(copy / "last"), "around": "run"}
    assert {name: str((copy / name).readlink()) for name in links} == links
    assert (copy / "hard").samefile(copy / "run")


def test_change_times_keep_their_order(out):
    older, newer = out / "epoch-9", out / "epoch-10"
    older.touch()
    until(lambda: newer.touch() or newer.stat().st_ctime > older.stat().st_ctime, "the clock has advanced")
    copy, _ = restore(out)
    assert (copy / newer.name).stat().st_ctime > (copy / older.name).stat().st_ctime


def test_links_that_leave_keep_their_text(out):
    links = {"parent": "..", "chain": "parent", "absolute": str(out.parent)}
    for name, target in links.items():
        (out / name).symlink_to(target)
    copy, dropped = restore(out)
    assert ({name: str((copy / name).readlink()) for name in links}, dropped) == (links, [])


def test_an_invalid_name_is_refused(out):
    (out / "two\nlines").mkdir()
    with pytest.raises(UnsafeRun, match="invalid name"):
        restore(out)


def test_dropped_entries_of_an_old_run_are_named(out):
    (out / "parent").symlink_to("..")
    (out / "chain").symlink_to("parent")
    (out / "absolute").symlink_to(out.parent)
    (out / "two\nlines").mkdir()
    os.mkfifo(out / "pipe")
    copy, dropped = restore(out, age=RunAge.BEGUN_EARLIER)
    assert not list(copy.iterdir())
    assert {text.split()[0] for text in dropped} == {repr(path.name) for path in out.iterdir()}


def test_size_is_limited(out):
    (out / "a").mkdir()
    (out / "b").touch()
    assert restore(out, max_bytes=100)[1] == ["'a' (too many entries)"]


def test_name_outside_is_refused(out):
    with pytest.raises(InvalidRequest):
        apply_entries(str(out), [DirectoryEntry("../up", "directory", 0o700, 0, 0)])
