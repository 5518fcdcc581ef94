"""The SDK with real workers: embedded, and against a server."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import tempfile
import threading
import traceback
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from blixard import (
    App,
    Executor,
    FilesNotKept,
    JobCancelled,
    JobFailed,
    JobState,
    JobTimedOut,
    RetryPolicy,
    WaitTimedOut,
)
from blixard.client.results import LostFilesFilter
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES, MAX_INLINE_ARGUMENTS_BYTES, MAX_INLINE_RESULT_BYTES
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.sdk import losses
from tests.integration import sdk_jobs as jobs
from tests.integration.serve_rig import running
from tests.support.processes import is_alive
from tests.waiting import PATIENCE

pytestmark = pytest.mark.default

ENCODINGS = ("json", "msgpack", "pickle")
WAYS = ("embedded", "server")


@contextlib.contextmanager
def leaving_nothing() -> Iterator[contextlib.ExitStack]:
    """Yield a stack of apps to close; a process that is left behind then is a failure."""
    before = set(psutil.Process().children())  # a server among them may start processes at any time
    with contextlib.ExitStack() as stack:
        yield stack
    own = [child for child in psutil.Process().children() if child not in before]
    for child in list(own):
        with contextlib.suppress(psutil.NoSuchProcess):
            own += child.children(recursive=True)
    _, left = psutil.wait_procs(own, timeout=PATIENCE)
    assert list(filter(is_alive, left)) == []


def open_app(stack: contextlib.ExitStack, way: str, directory: Path) -> App:
    """Return an app with workers of its own."""
    if way == "server":
        server = stack.enter_context(running(directory, worker=True))
        app = App("suite", server=server.url)
    else:
        app = App("suite", data_dir=directory)
    stack.callback(app.close)
    return app


@pytest.fixture(scope="module", params=WAYS)
def app(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[App]:
    with leaving_nothing() as stack:
        yield open_app(stack, request.param, tmp_path_factory.mktemp("data"))


def test_a_job_runs_and_returns_its_value(app: App) -> None:
    add = app.job(isolation="minimal")(jobs.add)
    handle = add.submit(2, b=3)
    assert handle.result(timeout=PATIENCE) == 5
    assert (handle.state(), handle.done()) == (JobState.COMPLETED, True)
    assert handle.detail().name == "suite.add"
    assert add(2, b=3) == 5


@pytest.mark.integration
@pytest.mark.parametrize("isolation", ["minimal", pytest.param("standard", marks=pytest.mark.sandboxed)])
def test_whoever_takes_a_result_is_warned_once_of_each_file_that_is_lost(
    app: App, isolation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses, "_filter", LostFilesFilter())
    app.client.secrets.set("PASSWORD", "correct-horse")
    write = app.job(isolation=isolation, secrets=["PASSWORD"])(jobs.write_beside_output)

    def warned(*names: str) -> list[tuple[str, str]]:
        return [(f"suite.write_beside_output: not kept: {name}", __file__) for name in names]

    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always", FilesNotKept)
        handle = write.submit("a.csv")
        assert [handle.result(timeout=PATIENCE), handle.result(timeout=PATIENCE)] == ["a.csv"] * 2
        assert list(write.map(["a.csv", "1.txt", "2.txt"])) == ["a.csv", "1.txt", "2.txt"]
        with Executor(app) as executor:
            assert executor.submit(write, "b.csv").result(timeout=PATIENCE) == "b.csv"
    found = [(str(item.message).partition(" (")[0], item.filename) for item in told if item.category is FilesNotKept]
    assert found == warned("a.csv", "1.txt", "b.csv")
    lost = handle.detail().not_kept
    assert lost is not None
    assert (lost.job, lost.files, handle.detail().error) == ("suite.write_beside_output", ("a.csv",), None)
    assert handle.artifacts() == []


@pytest.mark.integration
def test_new_files_are_artifacts_but_not_inputs(app: App) -> None:
    handle = app.job(isolation="minimal")(jobs.write_beside_output).submit("a.csv")
    reader = app.job(isolation="minimal", input=[handle])(jobs.list_directory).submit()
    assert reader.result(timeout=PATIENCE) == ["out"]
    assert [(file.name, file.read()) for file in handle.artifacts()] == [("work/a.csv", b"lost")]


@pytest.mark.sandboxed
def test_without_options_a_job_runs_in_the_sandbox(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP", "mine")
    see = app.job(jobs.see)
    seen = see.submit(__file__).result(timeout=PATIENCE)
    assert (seen["exists"], seen["directory"], seen["variable"]) == (False, "/work", None)
    processes = seen["processes"]
    assert isinstance(processes, int)
    assert processes < 5
    assert see.options(env={"SHOP": "open"}).submit(__file__).result(timeout=PATIENCE)["variable"] == "open"


@pytest.mark.sandboxed
def test_a_failing_job_shows_its_own_traceback_and_no_frame_of_ours(app: App) -> None:
    for isolation in ("minimal", "standard"):
        handle = app.job(isolation=isolation)(jobs.fail).submit("bread")
        with pytest.raises(JobFailed, match="ValueError: no bread today") as caught:
            handle.result(timeout=PATIENCE)
        trace = caught.value.traceback or ""
        frames = [line for line in trace.splitlines() if line.lstrip().startswith("File ")]
        assert len(frames) == 2, trace
        assert all("sdk_jobs.py" in frame for frame in frames), trace
        assert trace in str(caught.value)
        assert caught.value.exit_code == 1
        assert caught.value.job_id == handle.id
        here = [frame.name for frame in traceback.extract_tb(caught.value.__traceback__)]
        assert here[1:] == ["result", "ask"], here


def test_the_end_of_a_pipeline_tells_which_job_failed_first(app: App) -> None:
    first = app.job(isolation="minimal")(jobs.fail).submit("bread")
    last = app.job(isolation="minimal", after=first)(jobs.fail).submit("milk")
    with pytest.raises(JobCancelled) as caught:
        last.result(timeout=PATIENCE)
    assert f"the first failure was job {first.id}: ValueError: no bread today" in str(caught.value)


@pytest.mark.parametrize("window", [None, 3])
def test_a_map_that_one_call_ends_says_what_goes_on(app: App, window: int | None) -> None:
    """The first call fails at once, the others sleep."""
    sleep = app.job(isolation="minimal")(jobs.sleep)
    with pytest.raises(JobFailed) as caught:
        list(sleep.map(["no number", 600, 600], max_in_flight=window))
    (note,) = caught.value.__notes__
    assert note.startswith("2 of the map's jobs are unfinished: ")
    assert "them with `blixard " in note
    ids = [job.id for job in app.client.jobs().jobs]
    for job_id in ids:
        if not app.handle(job_id).done():
            app.client.cancel(job_id)


def test_an_exit_code_is_told(app: App) -> None:
    with pytest.raises(JobFailed) as caught:
        app.job(isolation="minimal")(jobs.end_with).submit(7).result(timeout=PATIENCE)
    assert caught.value.exit_code == 7


def test_a_timeout_ends_the_job(app: App) -> None:
    with pytest.raises(JobTimedOut):
        app.job(isolation="minimal", timeout=0.5)(jobs.sleep).submit(600).result(timeout=PATIENCE)


def test_a_cancelled_job_raises_for_whoever_waits(app: App) -> None:
    handle = app.job(isolation="minimal")(jobs.sleep).submit(600)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(handle.result, PATIENCE)
        handle.cancel()
        with pytest.raises(JobCancelled):
            waiting.result(PATIENCE)


def test_a_failed_attempt_is_tried_again(app: App) -> None:
    policy = RetryPolicy(retries=2, delay=0.05, jitter=0)
    handle = app.job(isolation="minimal", retry=policy)(jobs.fail_until_third).submit()
    assert handle.result(timeout=PATIENCE) == 3
    assert [attempt.attempt for attempt in handle.detail().attempts] == [1, 2, 3]


def test_waiting_can_end_before_the_job(app: App) -> None:
    handle = app.job(isolation="minimal")(jobs.sleep).submit(600)
    with pytest.raises(WaitTimedOut, match="it was not cancelled"):
        handle.result(timeout=0.2)
    assert not handle.done()
    handle.cancel()


@pytest.mark.integration
def test_why_tells_of_labels_that_nobody_has(app: App) -> None:
    handle = app.job(isolation="minimal", labels={"zone": "nowhere"})(jobs.add).submit(1)
    with pytest.raises(WaitTimedOut):
        handle.result(timeout=1.0)
    assert "zone" in "".join(f"{reason.text} {reason.unblock}" for reason in handle.why().reasons)
    assert handle.cancel() is JobState.CANCELLED


async def test_an_event_loop_stays_free_while_it_waits(app: App, tmp_path: Path) -> None:
    handle = await app.job(isolation="minimal")(jobs.wait_for).submit_async(str(tmp_path / "go"))
    waiting = asyncio.create_task(handle.result_async(timeout=PATIENCE))
    for _ in range(10):
        await asyncio.sleep(0.01)  # sleep: this is the loop that must go on turning
    assert not waiting.done()
    (tmp_path / "go").touch()
    assert await waiting >= 0


async def test_cancelling_the_wait_leaves_the_job(app: App) -> None:
    handle = await app.job(isolation="minimal")(jobs.sleep).submit_async(600)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await handle.result_async()
    assert not handle.done()
    handle.cancel()


@pytest.mark.integration
def test_a_map_of_thousands(app: App) -> None:
    total = 3_000
    add = app.job(isolation="minimal")(jobs.add)
    assert list(add.map(range(total))) == list(range(1, total + 1))
    assert sorted(add.map(range(500), ordered=False)) == list(range(1, 501))


@pytest.mark.sandboxed
def test_a_map_in_the_sandbox(app: App) -> None:
    assert list(app.job(jobs.add).map(range(10))) == list(range(1, 11))


def test_a_map_resumes_what_was_left(app: App) -> None:
    add = app.job(isolation="minimal", name="resumed")(jobs.add)
    first = add.map(range(50), resume=True)
    assert next(first) == 1
    first.close()  # type: ignore[attr-defined]  # a generator, of which the signature promises less
    assert list(add.map(range(50), resume=True)) == list(range(1, 51))
    ids = [job.id for job in app.client.jobs(limit=1000).jobs if job.name == "resumed"]
    assert len(ids) == len(set(ids)) == 50


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_encodings_carry_values_both_ways(app: App, encoding: str) -> None:
    value = {"text": "zäh", "numbers": [1, -2.5, None, True], "nested": {"a": {"b": []}}}
    assert app.job(isolation="minimal", encoding=encoding)(jobs.identity).submit(value).result(PATIENCE) == value


def test_bytes_travel_in_msgpack_and_any_object_in_pickle(app: App) -> None:
    packed = app.job(isolation="minimal", encoding="msgpack")(jobs.identity).submit(b"\0\xff")
    assert packed.result(PATIENCE) == b"\0\xff"
    pickled = app.job(isolation="minimal", encoding="pickle")(jobs.identity).submit({1, 2, 3j})
    assert pickled.result(PATIENCE) == {1, 2, 3j}
    assert app.handle(pickled.id, encoding="pickle").result(PATIENCE) == {1, 2, 3j}


def test_a_result_that_json_cannot_hold_is_an_error_and_no_other_value(app: App) -> None:
    with pytest.raises(JobFailed, match=r"ResultNotSerializable.*object"):
        app.job(isolation="minimal")(jobs.unwritable).submit().result(PATIENCE)
    assert repr(app.job(isolation="minimal")(jobs.lost_number).submit().result(PATIENCE)) == "nan"


def test_a_result_that_cannot_travel_is_kept(app: App) -> None:
    lost = app.job(isolation="minimal")(jobs.make_range).submit(3)
    with pytest.raises(JobFailed, match="pickled and saved as the artifact 'result"):
        lost.result(PATIENCE)
    (kept,) = lost.artifacts()
    assert (kept.name, pickle.loads(kept.read())) == ("result.pickle", range(3))


def test_a_coroutine_function_is_awaited_in_the_job(app: App) -> None:
    job = app.job(isolation="minimal")(jobs.double_later)
    assert asyncio.run(job(4)) == 8
    handle: object = job.submit(21).result(PATIENCE)
    assert handle == 42


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_arguments_and_results_larger_than_a_row(app: App, encoding: str) -> None:
    job = app.job(isolation="minimal", encoding=encoding)
    size = MAX_INLINE_ARGUMENTS_BYTES + 1
    handle = job(jobs.measure).submit("x" * size)
    assert handle.result(PATIENCE) == size
    assert handle.detail().arguments_blob is not None
    for size in (MAX_INLINE_RESULT_BYTES + 1, 5_000_000):
        assert job(jobs.make_text).submit(size).result(PATIENCE) == "x" * size


@pytest.mark.integration
def test_a_map_of_large_arguments(app: App) -> None:
    texts = ["x" * (MAX_INLINE_ARGUMENTS_BYTES + number) for number in range(100)]
    assert list(app.job(isolation="minimal")(jobs.measure).map(texts)) == [len(text) for text in texts]


def test_what_cannot_be_sent_is_refused_before_anything_is_stored(app: App) -> None:
    measure = app.job(isolation="minimal", name="refused")(jobs.measure)
    with pytest.raises(LimitExceeded, match="MAX_ARGUMENTS_BYTES"):
        measure.submit("x" * MAX_ARGUMENTS_BYTES)
    with pytest.raises(InvalidRequest, match="argument text: the value is of type object"):
        measure.submit(object())  # type: ignore[arg-type]  # that is the mistake
    assert "refused" not in {job.name for job in app.client.jobs().jobs}


def test_threads_share_an_app(app: App) -> None:
    add = app.job(isolation="minimal")(jobs.add)

    def work(number: int) -> list[int]:
        single = add.submit(number).result(PATIENCE)
        return [single, *add.map([number, number + 1])]

    with ThreadPoolExecutor(8) as pool:
        found = list(pool.map(work, range(16)))
    assert found == [[number + 1, number + 1, number + 2] for number in range(16)]


@pytest.mark.sandboxed
def test_a_grant_that_is_missing_is_named(app: App) -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        directory = Path(name)
        file = directory / "data.txt"
        file.write_text("bread")
        directory.chmod(0o755)
        read = app.job(jobs.read)
        with pytest.raises(JobFailed, match="FileNotFoundError") as caught:
            read.submit(str(file)).result(PATIENCE)
        assert "--allow-read" in (caught.value.hint or "")
        assert read.options(allow_read=[directory]).submit(str(file)).result(PATIENCE) == "bread"


@pytest.mark.integration
@pytest.mark.release
def test_many_apps_at_once(tmp_path: Path) -> None:
    """Each with a directory and a worker of its own; one that is closed opens again."""
    with leaving_nothing() as stack:
        apps = [open_app(stack, "embedded", tmp_path / str(number)) for number in range(3)]
        adders = [app.job(isolation="minimal")(jobs.add) for app in apps]
        handles = [add.submit(number) for number, add in enumerate(adders)]
        assert [handle.result(PATIENCE) for handle in handles] == [1, 2, 3]
        apps[0].close()
        assert adders[0].submit(5).result(PATIENCE) == 6
        assert handles[0].result(PATIENCE) == 1


@pytest.mark.integration
def test_two_apps_share_a_directory(tmp_path: Path) -> None:
    with leaving_nothing() as stack:
        one, other = (open_app(stack, "embedded", tmp_path) for _ in range(2))
        handle = one.job(isolation="minimal")(jobs.add).submit(1)
        assert other.job(isolation="minimal")(jobs.add).submit(2).result(PATIENCE) == 3
        assert handle.result(PATIENCE) == 2
        assert other.handle(handle.id).result(PATIENCE) == 2


@pytest.mark.integration
def test_no_thread_is_left_when_an_app_is_closed(tmp_path: Path) -> None:
    before = set(threading.enumerate())
    with leaving_nothing() as stack:
        app = open_app(stack, "embedded", tmp_path)
        assert app.job(isolation="minimal")(jobs.add).submit(1).result(PATIENCE) == 2
    for thread in set(threading.enumerate()) - before:
        thread.join(PATIENCE)
    assert set(threading.enumerate()) - before == set()
