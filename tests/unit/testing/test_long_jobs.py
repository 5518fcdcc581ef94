"""A job either replays its steps or resumes from its files, and gets a warning in its first run if it mixes them."""

import itertools
from pathlib import Path
from unittest import mock

import pytest

import blixard
from blixard.job import step_files
from blixard.testing import inline

app = blixard.App("long")


@pytest.fixture(autouse=True)
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with inline(app, replay=True):
        yield


@app.job
def nest(depth):
    job = blixard.current_job()

    def work(level):
        inner = job.step("work", lambda: work(level + 1)) if level < depth else []
        job.sleep(1)
        return [level, *inner]

    return [work(0), job.step("work", lambda: "later")]


@pytest.mark.parametrize("workflow", [False, True])
@pytest.mark.parametrize("depth", [2, 4])
def test_equal_nested_steps(depth, workflow):
    run = nest.options(workflow=workflow).submit(depth)
    assert run.result() == [list(range(depth + 1)), "later"]
    assert not run.detail().warnings


@app.job(retries=1)
def append_rows(mode):
    job = blixard.current_job()
    cursor = Path("out/cursor")
    with Path("out/rows").open(mode) as file:
        for number in range(int(cursor.read_text()) if cursor.exists() else 0, 3):
            assert (number, job.attempt) != (2, 1)
            file.write(b"%d" % number if "b" in mode else str(number))
            cursor.write_text(str(number + 1))
            job.checkpoint()
    return Path("out/rows").read_text()


@pytest.mark.parametrize("mode", ["a", "ab", "a+b"])
def test_a_checkpoint_flushes_open_files(mode):
    run = append_rows.submit(mode)
    assert run.result() == "012"
    assert not run.detail().warnings


def do_nothing():
    pass


@app.job
def save_after(call):
    job = blixard.current_job()
    match call:
        case "step":
            job.step("load", int)
        case "sleep":
            job.sleep(1)
        case "child":
            job.submit(do_nothing)
        case "keyed child":
            job.child("key", do_nothing)
        case "yield":
            yield 1
    job.checkpoint()


@pytest.mark.parametrize("call", ["step", "sleep", "child", "yield"])
def test_a_checkpoint_after_a_replayed_call_warns(call):
    run = save_after.submit(call)
    run.result()
    assert "job.checkpoint() follows" in run.detail().warnings[0]


def test_a_child_with_a_key_may_precede_a_checkpoint():
    assert not save_after.submit("keyed child").detail().warnings


@app.job
def export(writes_in_step):
    job = blixard.current_job()
    Path("out/parts").mkdir()
    with Path("out/parts/rows").open("w") as file:
        file.writelines(job.step("page", str, number) * 1000 for number in range(60))
    if writes_in_step:
        job.step("index", Path("out/parts/index").touch)


def test_a_step_that_writes_files_warns():
    assert "step 'index'" in export.submit(writes_in_step=True).detail().warnings[0]
    assert not export.submit(writes_in_step=False).detail().warnings


@pytest.mark.parametrize("files", [3, 30, 100_000])
def test_the_check_of_files_has_a_budget(monkeypatch, files):
    milliseconds = 0

    def iter_entries():
        nonlocal milliseconds
        for entry in itertools.repeat(("file", Path(__file__).stat()), files):
            milliseconds += 1
            yield entry

    monkeypatch.setattr(step_files.time, "thread_time", lambda: milliseconds / 1000)
    reporter = mock.Mock()
    watcher = step_files.StepFiles(iter_entries, reporter)
    for number in range(100):
        if check := watcher.watch(f"step {number}"):
            check()
    assert milliseconds in {50, 51}
    reporter.warn.assert_not_called()


@app.job(retries=1)
def make_directory():
    Path("out/final").mkdir()
    blixard.current_job().checkpoint()
    raise ConnectionError


def test_a_restored_directory_is_explained():
    with pytest.raises(blixard.JobFailed, match="exist_ok=True"):
        make_directory.submit().result()
