"""Whatever a box makes of its directory, its host can measure it: all boxes would pause with the host."""

from __future__ import annotations

import os
from pathlib import Path

from blixard.execution.backends.files.workspace import remove_tree
from blixard.sandboxes.copies import disk_usage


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
