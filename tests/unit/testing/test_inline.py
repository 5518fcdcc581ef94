"""``inline`` and ``submitted``: the tests that users write, and what these promise."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path

import apsw
import pytest

import blixard
from blixard import Executor, JobCancelled, JobFailed, JobState, RetryPolicy, Share, as_completed, current_job, gather
from blixard.domain.rules.limits import MAX_INLINE_ARGUMENTS_BYTES, MAX_INLINE_RESULT_BYTES
from blixard.errors import InvalidRequest, ServerUnreachable
from blixard.testing import FakeClock, fake_job, inline, submitted
from blixard.testing.storage import RecycledDatabase
from tests.unit.testing import shop
from tests.waiting import PATIENCE

ROOT = Path(__file__).parents[3]


def test_a_job_has_run_when_submit_returns() -> None:
    with inline(shop.app) as jobs:
        handle = shop.send.submit("a@b")
        assert handle.state() is JobState.COMPLETED
        assert handle.result() == "hello to a@b"
    assert len(jobs) == 1


def test_it_runs_in_the_thread_that_submits_with_its_variables() -> None:
    with inline(shop.app):
        handle = shop.where.submit()
        assert handle.result() == [threading.current_thread().name, os.getpid(), "nobody", handle.id]
        assert shop.environment.submit().result() == ["test", "1", "default"]
    assert "BLIXARD_JOB_ID" not in os.environ
    assert "MODE" not in os.environ


def test_what_a_test_replaces_is_replaced_in_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.unit.testing.shop.os.getpid", lambda: 42)
    token = shop.visitor.set("me")
    try:
        with inline(shop.app):
            assert shop.where.submit().result()[1:3] == [42, "me"]
    finally:
        shop.visitor.reset(token)


def test_values_travel_as_they_do_in_reality() -> None:
    with inline(shop.app) as jobs:
        converted = shop.place.options(encoding="json")
        assert converted.submit(shop.Order(3, ("bread",))).result() == {"id": 3, "items": ["bread"]}
        assert shop.double_set.submit({1, 2}).result() == {2, 4}
        with pytest.raises(InvalidRequest, match=r"argument 0 \(set\)"):
            shop.double_set.options(encoding="msgpack").submit({object()})  # type: ignore[arg-type]  # that is the mistake
        with pytest.raises(JobFailed, match="ResultNotSerializable"):
            shop.unwritable.submit().result()
        size = max(MAX_INLINE_ARGUMENTS_BYTES, MAX_INLINE_RESULT_BYTES) + 1
        assert shop.text_of.submit(size).result() == "x" * size
        shop.send.submit("@" * size)
    assert jobs[-1].args == ("@" * size,)


def test_a_failed_job_raises_what_it_raises_in_reality() -> None:
    with inline(shop.app) as jobs:
        handle = shop.send.submit("nowhere")
        with pytest.raises(JobFailed, match="ValueError: nowhere is no address") as caught:
            handle.result()
        assert (handle.state(), caught.value.exit_code, caught.value.job_id) == (JobState.FAILED, 1, handle.id)
        trace = caught.value.traceback or ""
        frames = [line for line in trace.splitlines() if line.lstrip().startswith("File ")]
        assert len(frames) == 1
        assert "shop.py" in frames[0]
        assert "During handling" not in trace
        assert [attempt.attempt for attempt in handle.detail().attempts] == [1, 2, 3]
        assert jobs.clock.monotonic() == pytest.approx(60 + 120, abs=0.01)


def test_retries_move_the_clock_instead_of_waiting() -> None:
    clock = FakeClock()
    with inline(shop.app, clock=clock):
        policy = RetryPolicy(retries=5, delay=200, factor=1, jitter=0)
        assert shop.steady_third.options(retry=policy).submit().result() == 3
    assert clock.monotonic() == pytest.approx(400, abs=0.01)


def test_every_way_to_submit_works() -> None:
    with inline(shop.app) as jobs:
        assert list(shop.later.map(range(30))) == list(range(1, 31))
        assert list(shop.later.map(iter(range(30)), max_in_flight=4)) == list(range(1, 31))
        assert gather(*(shop.later.submit(number) for number in range(3))) == [1, 2, 3]
        assert len(list(as_completed([shop.later.submit(number) for number in range(3)]))) == 3
        with Executor(shop.app) as executor:
            assert executor.submit(shop.later, 4).result() == 5
            assert list(executor.map(pow, [2, 3], [3, 2])) == [8, 9]
        assert shop.both.submit("a@b").result() == ["hello to a@b", "again to a@b"]
    assert len(jobs) == 30 + 30 + 3 + 3 + 1 + 2 + 3


async def test_in_an_event_loop_too() -> None:
    with inline(shop.app):
        handles = await asyncio.gather(*(shop.later.submit_async(number) for number in range(5)))
        assert [await handle.result_async() for handle in handles] == [1, 2, 3, 4, 5]
        assert shop.later.submit(9).result() == 10
        assert [value async for value in shop.later.map_async(range(5), max_in_flight=2)] == [1, 2, 3, 4, 5]


def test_a_generator_streams() -> None:
    with inline(shop.app):
        assert list(shop.count.submit(3).stream()) == [0, 1, 2]


def test_a_job_sleeps_waits_for_a_signal_and_submits_others() -> None:
    with inline(shop.app) as jobs:
        handle = shop.deliver.submit("a@b")
        assert handle.state() is JobState.PENDING
        assert jobs.clock.monotonic() == pytest.approx(2 * 86400, abs=0.01)
        assert "signed" in handle.why().summary
        handle.signal("signed", "Ada")
        assert handle.result() == ["A@B", "Ada", 3]
        jobs.assert_submitted(shop.send, "a@b", subject="delivered")


def test_time_runs_out_for_a_signal_when_the_test_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    with inline(shop.app) as jobs:
        handle = shop.deliver.submit("a@b")
        with monkeypatch.context() as patched:
            patched.setattr("blixard.testing.in_process.STALL_SECONDS", 0.2)
            with pytest.raises(InvalidRequest, match=r"made no progress .*waiting for the signal 'signed'"):
                handle.result()
        jobs.clock.advance(3600)
        assert handle.result() == ["A@B", None, 3]


def test_who_waits_for_a_delayed_job_moves_the_clock() -> None:
    with inline(shop.app) as jobs:
        handle = shop.later.options(delay=3600).submit(1)
        assert (handle.state(), jobs.clock.monotonic()) == (JobState.PENDING, 0)
        assert handle.result() == 2
        assert jobs.clock.monotonic() == pytest.approx(3600, abs=0.01)


@pytest.mark.parametrize("has_own", [False, True])
def test_files_in_out_are_artifacts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_own: bool) -> None:
    monkeypatch.chdir(tmp_path)
    if has_own:
        Path("out").mkdir()
        Path("out/old.txt").write_text("old")
        os.utime("out/old.txt", (1, 1))
    with inline(shop.app):
        outer = shop.draw.submit("outer", 1)
        inner = shop.app.handle(outer.result())
        assert [(artifact.name, artifact.read()) for artifact in inner.artifacts()] == [("inner.txt", b"inner")]
        assert "outer.txt" in [artifact.name for artifact in outer.artifacts()]
    assert Path("out").exists() is has_own


@pytest.mark.integration
@pytest.mark.release
def test_tests_of_several_processes_may_run_in_one_directory(tmp_path: Path) -> None:
    program = """if True:
        from blixard.testing import inline
        from tests.unit.testing import shop

        with inline(shop.app):
            for _ in range(100):
                assert shop.double_set.submit({1}).result() == {2}
    """
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", program]
    processes = [subprocess.Popen(command, cwd=tmp_path, env=environment) for _ in range(3)]
    assert [process.wait(100) for process in processes] == [0, 0, 0]
    assert not (tmp_path / "out").exists()


def test_secrets_artifacts_and_progress_are_there() -> None:
    with inline(shop.app):
        shop.app.client.secrets.set("API_KEY", "correct-horse")
        handle = shop.export.submit()
        assert handle.result() == 13
        assert [(artifact.name, artifact.read()) for artifact in handle.artifacts()] == [("orders.csv", b"1,bread\n")]
        progress = handle.progress()
        assert progress is not None
        assert (progress.done, progress.total, progress.note) == (1, 2, "half")
    assert "API_KEY" not in os.environ


def test_a_function_with_steps_can_be_called_by_itself() -> None:
    with fake_job() as job:
        job.signal("signed", "Ada")
        assert shop.deliver("a@b") == ["A@B", "Ada", 1]
        assert shop.deliver("a@b") == ["A@B", None, 1]
    assert (job.steps, job.sleeps) == ({"print": "A@B"}, [172800.0, 172800.0])
    assert job.children[0] == ("tests.unit.testing.shop:send", [["a@b"], {"subject": "delivered"}])


def test_a_function_that_cannot_be_a_child_is_refused_for_the_true_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    with fake_job():
        with pytest.raises(InvalidRequest, match="not defined at the top level"):
            current_job().submit(lambda: None)
        monkeypatch.setattr(shop.where.__wrapped__, "__module__", "__main__")
        with pytest.raises(InvalidRequest, match="defined in __main__"):
            current_job().submit(shop.where)


def test_placement_grants_and_isolation_do_not_matter() -> None:
    with inline(shop.app) as jobs:
        far = shop.later.options(labels={"zone": "moon"}, cpus=64, memory_mb=100_000, isolation="maximum", queue="far")
        assert far.submit(1).result() == 2
        assert shop.later.submit(2).result() == 3
    assert jobs[0].options.labels == {"zone": "moon"}


def test_every_option_of_a_submitted_job_can_be_read() -> None:
    with submitted(shop.app) as jobs:
        shop.later.options(grace=2, expires=60, sticky="tenant-7", share="tenant-7", resources={"gpu": 1}).submit(1)
    options = jobs[0].options
    assert (options.grace, options.expires, options.sticky) == (2.0, 60.0, "tenant-7")
    assert (options.share, options.resources) == (Share("tenant-7"), {"gpu": 1})


def test_input_files_lie_in_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "note.txt").write_text("bread")
    here = Path.cwd()
    with inline(shop.app):
        job = shop.read.options(input={"in/note.txt": tmp_path / "note.txt"})
        assert job.submit("in/note.txt").result() == "bread"
        assert list(job.map(["in/note.txt"])) == ["bread"]
    assert Path.cwd() == here


@pytest.mark.integration
def test_nothing_is_left_and_the_app_is_what_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    before = set(threading.enumerate())
    with inline(shop.app):
        shop.send.submit("a@b")
    assert list(tmp_path.iterdir()) == []
    for thread in set(threading.enumerate()) - before:
        thread.join(PATIENCE)
    assert set(threading.enumerate()) - before == set()
    with pytest.raises(ServerUnreachable):
        shop.send.submit("a@b")


def test_it_may_be_nested_and_each_has_its_own_jobs() -> None:
    with inline(shop.app) as outer:
        shop.later.submit(1)
        with submitted(shop.app) as inner:
            shop.later.submit(2)
        assert shop.later.submit(3).result() == 4
    assert [job.args for job in outer] == [(1,), (3,)]
    assert [job.args for job in inner] == [(2,)]


def test_what_reality_refuses_is_refused() -> None:
    @shop.app.job
    def inner() -> None: ...

    with inline(shop.app), pytest.raises(InvalidRequest, match="defined inside a function"):
        inner.submit()


def test_submissions_are_recorded_with_arguments_and_options() -> None:
    with submitted(shop.app) as jobs:
        handle = shop.send.options(priority=5).submit("a@b", subject="hi")
        assert handle.state() is JobState.PENDING
    assert (len(jobs), jobs[0].id, jobs[0].args, jobs[0].kwargs) == (1, handle.id, ("a@b",), {"subject": "hi"})
    options = jobs[0].options
    assert (options.priority, options.queue, options.timeout, options.tags) == (5, "mail", 30.0, ("mail",))
    assert options.retry.retries == 2
    assert (options.name, str(jobs[0])) == ("shop.send", "send('a@b', subject='hi')")
    assert repr(jobs) == "<submissions: send('a@b', subject='hi')>"


def test_assert_submitted_finds_the_call_however_it_was_written() -> None:
    with submitted(shop.app) as jobs:
        shop.later.submit(1)
        shop.send.submit("a@b")
        shop.place.submit(shop.Order(3, ("bread",)))
    assert jobs.assert_submitted(shop.send, address="a@b") is jobs[1]
    assert jobs.assert_submitted(shop.send, "a@b", "hello") is jobs[1]
    assert jobs.assert_submitted(shop.place, shop.Order(3, ("bread",))) is jobs[2]
    assert jobs.of(shop.later) == [jobs[0]]
    jobs.assert_not_submitted(shop.read)
    with pytest.raises(AssertionError, match=r"send\('b@c'\) was not submitted; submitted jobs:\n  later\(1\)"):
        jobs.assert_submitted(shop.send, "b@c")
    with pytest.raises(AssertionError, match=r"later\(1\) was submitted"):
        jobs.assert_not_submitted(shop.later)
    with submitted(shop.app) as none, pytest.raises(AssertionError, match="nothing was"):
        none.assert_submitted(shop.send, "a@b")


def test_recorded_jobs_run_nothing_and_waiting_for_one_is_refused_at_once() -> None:
    with submitted(shop.app) as jobs:
        handle = shop.send.submit("a@b")
        with pytest.raises(InvalidRequest, match="records jobs without running them") as caught:
            handle.result()
        assert "inline(app)" in (caught.value.hint or "")
        with pytest.raises(InvalidRequest, match="records jobs without running them"):
            gather(handle)
        with pytest.raises(InvalidRequest, match="records jobs without running them"):
            list(shop.later.map(range(3)))
        assert handle.cancel() is JobState.CANCELLED
    assert len(jobs) == 4


def test_a_job_knows_itself_and_its_policy_is_kept() -> None:
    with inline(shop.app) as jobs:
        assert shop.order_from.submit("busy").result() == "shop.order_from at attempt 3"
        before = jobs.clock.monotonic()
        assert shop.order_from.options(retry_on=()).submit("closed").result() == "shop.order_from at attempt 2"
        assert jobs.clock.monotonic() - before >= 3600
        with pytest.raises(JobFailed) as failed:
            shop.order_from.submit("gone").result()
        assert failed.value.error_type == "ValueError"
        assert jobs[-1].id == failed.value.job_id


def test_outside_of_a_job_there_is_none() -> None:
    with pytest.raises(InvalidRequest, match="called outside a job") as refused:
        current_job()
    assert "fake_job" in (refused.value.hint or "")


def test_a_double_stands_in_for_a_job() -> None:
    with fake_job(
        "job_7", attempt=2, name="order", timeout=60, answers={"weather": lambda place: f"rain in {place}"}
    ) as job:
        me = current_job()
        assert (me.id, me.attempt, me.name) == ("job_7", 2, "order")
        deadline = me.deadline
        me.progress(1, 2, "half")
        me.heartbeat()
        me.extend(3600)
        assert me.deadline is not None
        assert deadline is not None
        assert me.deadline > deadline
        assert me.ask("weather", "Bergen") == "rain in Bergen"
        with pytest.raises(InvalidRequest, match="no handler for the call 'time'"):
            me.ask("time", None)
        assert not me.cancelled()
        job.cancel()
        with pytest.raises(JobCancelled):
            me.check_cancelled()
    assert [(report.done, report.total, report.note) for report in job.progress] == [(1, 2, "half")]
    assert (job.heartbeats, job.extensions) == (1, [3600])


@pytest.mark.parametrize("seconds", [0, -1, "1", True, float("inf"), 1e9])
def test_more_time_is_a_number_of_seconds(seconds: float) -> None:
    with fake_job(), pytest.raises(InvalidRequest) as refused:
        current_job().extend(seconds)
    assert refused.value.field == "seconds"


def test_inline_without_an_app_covers_all(tmp_path):
    before = blixard.App("before", data_dir=tmp_path / "data")
    with inline() as submissions:
        during = blixard.App("during", data_dir=tmp_path / "data")
        for each in (before, during):
            assert each.job(os.getpid).submit().result() == os.getpid()
            each.close()
        with blixard.Executor() as executor:
            assert executor.submit(os.getpid).result(30) == os.getpid()
    assert len(submissions) == 3
    assert not (tmp_path / "data").exists()
    assert not before.connection.is_in_process
    assert not during.connection.is_in_process


def test_a_later_block_starts_empty_and_compiles_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_block() -> None:
        with inline(shop.app):
            assert shop.app.client.jobs().jobs == []
            assert shop.send.submit("a@b").result() == "hello to a@b"

    def authorize(action: int, *_: object) -> int:  # SQLite calls it while it compiles a statement.
        actions.append(action)
        return apsw.SQLITE_OK

    actions: list[int] = []
    monkeypatch.setattr(RecycledDatabase, "_idle", [])
    monkeypatch.setattr(apsw, "connection_hooks", [lambda connection: connection.set_authorizer(authorize)])
    run_block()
    assert apsw.SQLITE_INSERT in actions
    actions.clear()
    for _ in range(3):
        run_block()
    assert apsw.SQLITE_INSERT not in actions
