"""A resume is refused if its results are known to be stale, or if its jobs would miss a requested option."""

import importlib
import os
import sys
import time

import pytest

import blixard
from blixard.testing import inline
from tests.integration.serve_rig import running

CODE = """
from pathlib import Path

def read(name):
    return int(Path(name).read_text())

def write(name):
    return Path(name).write_text("1")
"""


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    home = tmp_path_factory.mktemp("stale")
    (home / "stale_jobs.py").write_text(CODE)
    with running(home / "data", worker=True) as server, pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(home)
        app = blixard.App("stale", server=server.url)
        yield app
        app.close()
    sys.modules.pop("stale_jobs", None)


@pytest.fixture
def read(app):
    return app.job(importlib.import_module("stale_jobs").read, isolation="minimal")


@pytest.fixture
def write(app):
    return app.job(importlib.import_module("stale_jobs").write, isolation="minimal")


def edit(file, text):
    file.write_text(text)
    os.utime(file, (time.time() + 5,) * 2)


def resume(function, *files, how=True):
    results = function.map(list(map(str, files)), resume=how, return_exceptions=True)
    return [each if isinstance(each, int) else None for each in results]


def test_a_changed_file_of_a_completed_call_is_refused_before_anything_runs(app, read, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    first.write_text("1")
    assert resume(read, first, second) == [1, None]
    edit(first, "2")
    edit(second, "3")
    with pytest.raises(blixard.InvalidRequest, match="first has changed"):
        resume(read, first, second)
    assert app.client.batches()[0].counts == {"completed": 1, "failed": 1}
    assert resume(read, first, second, how="ignore-project-files") == [1, 3]
    assert resume(read, first, second, how=False) == [2, 3]


def test_a_changed_granted_file_is_refused(write, tmp_path):
    (tmp_path / "shared").write_text("1")
    granted = write.options(allow_read=[tmp_path / "shared"])
    resume(granted, tmp_path / "out")
    edit(tmp_path / "shared", "2")
    with pytest.raises(blixard.InvalidRequest, match="shared has changed"):
        resume(granted, tmp_path / "out")


def test_the_file_of_a_failed_call_may_be_repaired(read, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    first.write_text("1")
    assert resume(read, first, second) == [1, None]
    edit(second, "2")
    assert resume(read, first, second) == [1, 2]


def test_a_call_may_write_its_own_file(write, tmp_path):
    files = [tmp_path / str(number) for number in range(5)]
    assert resume(write, *files) == resume(write, *files) == [1] * 5


def test_existing_jobs_cannot_get_another_priority(read, tmp_path):
    for _ in range(2):
        assert resume(read.options(priority=1), tmp_path / "missing") == [None]
    with pytest.raises(blixard.InvalidRequest, match="cannot get a new priority"):
        resume(read.options(priority=5), tmp_path / "missing")


def test_the_fake_clock_of_inline_makes_no_file_stale(app, write, tmp_path):
    with inline(app):
        edit(tmp_path / "a", "1")
        granted = write.options(allow_read=[tmp_path / "a"])
        assert resume(granted, tmp_path / "b") == resume(granted, tmp_path / "b") == [1]
