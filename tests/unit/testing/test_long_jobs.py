"""A job either replays its steps or resumes from its files, and fails if mixing them would make it wrong."""

import asyncio
import functools
import itertools
from pathlib import Path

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


def refusal_of(run):
    error = app.client.result(run.id).error
    assert (error.type, error.retryable) == ("UnsafeRun", False)
    return error.message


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
def test_a_checkpoint_after_a_replayed_call_is_refused(call):
    run = save_after.submit(call)
    assert refusal_of(run).startswith("job.checkpoint() follows")
    assert run.detail().checkpoint is None


def test_a_child_with_a_key_may_precede_a_checkpoint():
    assert not save_after.submit("keyed child").detail().warnings


@app.job
def export(then):
    job = blixard.current_job()
    index = Path("out/parts/index")
    index.parent.mkdir()
    for number in range(60):
        job.step("page", str, number)
    job.step("outer", lambda: job.step("index", index.touch))
    if "delete" in then:
        job.step("delete", index.unlink)
    if "sleep" in then:
        job.sleep(1)
    if "rewrite" in then:
        index.touch()


def test_a_lost_file_of_a_step_fails_the_job():
    assert "'out/parts/index'" in refusal_of(export.submit("sleep"))


@pytest.mark.parametrize("then", ["", "sleep rewrite", "delete sleep"])
def test_a_step_may_write_files_that_are_not_lost(then):
    run = export.submit(then)
    run.result()
    assert not run.detail().warnings


@app.job
async def log_beside(in_thread):
    job = blixard.current_job()
    log = Path(f"out/{job.attempt}.log")
    is_logged = asyncio.Event()

    async def write():
        start = functools.partial(log.write_text, "started")
        await asyncio.to_thread(start) if in_thread else start()
        is_logged.set()

    await asyncio.gather(job.step_async("wait", is_logged.wait), write())
    job.sleep(1)


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_step_is_not_blamed_for_another_task(in_thread):
    log_beside.submit(in_thread).result()


@pytest.mark.parametrize("files", [3, 1000])
def test_the_check_of_files_has_a_budget(monkeypatch, tmp_path, files):
    for number in range(files):
        (tmp_path / str(number)).touch()
    milliseconds = itertools.count()
    monkeypatch.setattr(step_files.time, "thread_time", lambda: next(milliseconds) / 1000)
    watcher = step_files.StepFiles(str(tmp_path), None)
    for _ in range(100):
        with watcher.watch():
            pass
    assert 50 <= next(milliseconds) <= 100


@app.job(retries=1)
def make_directory():
    Path("out/final").mkdir()
    blixard.current_job().checkpoint()
    raise ConnectionError


def test_a_restored_directory_is_explained():
    with pytest.raises(blixard.JobFailed, match="exist_ok=True"):
        make_directory.submit().result()
