"""The directory of a worker process: nothing of it stays."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard.execution.worker.home import WorkerHome, remove_leftovers
from blixard.system.locks import is_free

NOBODY = 65534


@pytest.fixture
def scratch() -> Iterator[Path]:
    """A directory of somebody who is not root, as whom the test goes on."""
    with tempfile.TemporaryDirectory() as name:
        was_root = os.geteuid() == 0
        if was_root:
            os.chown(name, NOBODY, NOBODY)
            os.seteuid(NOBODY)
        try:
            yield Path(name)
        finally:
            if was_root:
                os.seteuid(0)


@pytest.mark.parametrize("was_killed", [True, False])
def test_directories_that_a_job_has_closed_are_removed_too(scratch: Path, *, was_killed: bool) -> None:
    home = WorkerHome.create(scratch, None)
    modules = home.directory / "go" / "mod"
    modules.mkdir(parents=True)
    (modules / "module.go").touch()
    modules.chmod(0o555)  # as Go leaves its own
    if was_killed:
        home.lock.release()
        assert remove_leftovers(scratch) == 1
    else:
        home.remove()
    assert list(scratch.iterdir()) == []


def refuse_link(*_):
    raise PermissionError


@pytest.mark.parametrize("link", [os.link, shutil.copy, refuse_link], ids=["usual", "locks per name", "no links"])
def test_session_shares_the_lock(link, tmp_path, monkeypatch):
    needs_symlink = link is not os.link
    monkeypatch.setattr(os, "link", link)
    home = WorkerHome.create(tmp_path / "data/scratch", tmp_path / "data/sessions")
    home.link("one")
    path = (tmp_path / "data").rename(tmp_path / "mounted elsewhere") / "sessions/one.lock"
    assert (is_free(path), path.is_symlink()) == (False, needs_symlink)
    home.lock.release()
    assert is_free(path)
