"""Whatever a box makes of its directory, its host can measure it: all boxes would pause with the host."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from blixard.errors import LimitExceeded
from blixard.execution.backends.files.workspace import remove_tree
from blixard.sandboxes import live_files
from blixard.sandboxes.live_files import disk_usage
from tests.integration.ordinary_user import CHECKOUT
from tests.support.host import words_for_user


def test_directories_nested_deeper_than_the_stack_are_measured(tmp_path: Path) -> None:
    top = tmp_path / "top"
    top.mkdir()
    above = os.open(top, os.O_RDONLY)
    for _ in range(1500):
        os.mkdir("d", dir_fd=above)
        inner = os.open("d", os.O_RDONLY, dir_fd=above)
        os.close(above)
        above = inner
    with os.fdopen(os.open("file", os.O_WRONLY | os.O_CREAT, dir_fd=above), "wb") as file:
        file.write(b"x" * 1_000_000)
    os.close(above)
    assert disk_usage(top) >= 1_000_000
    remove_tree(str(top))


def test_hard_links_count_once(tmp_path):
    (tmp_path / "file").write_bytes(b"x" * 100_000)
    before = disk_usage(tmp_path)
    (tmp_path / "link").hardlink_to(tmp_path / "file")
    assert disk_usage(tmp_path) == before


UNREADABLE = """
import tempfile
from pathlib import Path
from blixard.sandboxes.live_files import copy_files, disk_usage

with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as target:
    file = Path(source, "work/outer/inner/file")
    file.parent.mkdir(parents=True)
    file.write_bytes(b"x" * 100_000)
    for path, mode in zip((file, *file.parents), (0, 0o400, 0o300)):
        path.chmod(mode)
    copy_files(Path(source), Path(target), 200_000)
    for top in (source, target):
        print(disk_usage(Path(top)) > 100_000, oct(Path(top, "work/outer").stat().st_mode))
"""


def test_an_ordinary_user_measures_and_copies_unreadable_files():
    output = subprocess.check_output(words_for_user("-c", UNREADABLE), cwd=CHECKOUT, text=True)
    assert output.splitlines() == ["True 0o40300"] * 2


@pytest.fixture
def target(tmp_path):
    (tmp_path / "work/inner").mkdir(parents=True)
    (tmp_path / "work/inner/file").write_bytes(b"x" * 100_000)
    (tmp_path / "copy").mkdir()
    return tmp_path / "copy"


def test_a_copy_is_limited_in_size(tmp_path, target):
    with pytest.raises(LimitExceeded, match="exceed the limit"):
        live_files.copy_files(tmp_path, target, 50_000)


@pytest.mark.parametrize("swaps", [[True, False], [False, True], [True, True]])
def test_a_copy_follows_no_symlink_that_replaces_a_directory(tmp_path, target, monkeypatch, swaps):
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "private").touch()
    (tmp_path / "spare").symlink_to(outside)
    remaining = iter(swaps)
    pin = live_files._pin

    def swap_and_pin(parent, name, *flags):
        if name == "inner" and next(remaining):
            for old, new in (("work/inner", "moving"), ("spare", "work/inner"), ("moving", "spare")):
                (tmp_path / old).rename(tmp_path / new)
        return pin(parent, name, *flags)

    monkeypatch.setattr(live_files, "_pin", swap_and_pin)
    live_files.copy_files(tmp_path, target, 200_000)
    assert list(remaining) == []
    assert [name for _, _, names in os.walk(target) for name in names] == []
    assert list(outside.iterdir()) == [outside / "private"]
