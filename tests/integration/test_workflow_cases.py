"""Ordinary workflow code does what one uninterrupted run would do, at each isolation level and under ``inline``."""

import asyncio
import contextlib
import datetime as dt
import itertools
import re
import signal

import pytest

import blixard
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.recovery.backup import BLOBS, DATABASE, make_backup, restore_backup
from blixard.domain.job_limits import WhenOver
from blixard.protocol.jobs import JobFilter
from blixard.protocol.schedules import BackfillRequest
from blixard.testing import inline
from tests.integration.serve_rig import running
from tests.integration.workflow_cases import app, call
from tests.support.fleet import connect
from tests.vm.leaser import SHARED_VM_SETTINGS, default_image
from tests.waiting import until

release = pytest.mark.release
LEVELS = [
    "inline",
    pytest.param("inline-replay", marks=release),
    pytest.param("minimal", marks=release),
    pytest.param("standard", marks=release),
    pytest.param("maximum", marks=[release, pytest.mark.vm, pytest.mark.timeout(600)]),
]


class Site(contextlib.ExitStack):
    """A server whose worker has one slot, or ``inline``."""

    def __init__(self, level, directory):
        super().__init__()
        self.level, self._directory = level, directory
        self.is_inline, self.replays = level.startswith("inline"), level != "inline"
        isolation = "standard" if self.is_inline else level
        self.flow = call.options(workflow=True, isolation=isolation, env={"LEVEL": isolation, "DRY_RUN": "1"})
        if self.is_inline:
            self.clock = self.enter_context(inline(app, replay=self.replays)).clock

    def restart(self):
        if self.is_inline:
            return
        self.close()
        settings = {"worker": {"slots": 1}}
        if self.level == "maximum":
            default_image()
            settings |= SHARED_VM_SETTINGS
        server = self.enter_context(running(self._directory, worker=True, others=settings))
        self.callback(server.end)
        self.callback(server.signal, signal.SIGTERM)
        self.enter_context(app.using(self.enter_context(connect(server.url))))

    def start(self, *args, **options):
        return self.flow.options(**options).submit(*args)


@pytest.fixture(scope="module", params=LEVELS)
def site(request, tmp_path_factory):
    with Site(request.param, tmp_path_factory.mktemp("data")) as site:
        site.restart()
        yield site


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def log_of(site, capsys, caplog):
    if site.is_inline:
        return lambda _: capsys.readouterr().err + caplog.text
    return lambda run: "".join(str(entry.data) for entry in app.client.logs(run.id).entries)


def outcome(run):
    try:
        return run.result()
    except blixard.JobError:
        return run.detail().error.type


def children(run):
    return app.client.jobs(JobFilter(parent=run.id)).jobs


def effects(run):
    """Return the name of a child for each time that it ran."""
    return sorted(child.name for child in children(run) for _ in range(child.attempt))


def suspended(run):
    until(lambda: (job := run.detail()).attempt and job.state == "pending")
    return run


def release_listener(run):
    app.handle(children(suspended(run))[0].id).signal("go", "done")
    return run.result()


RESULTS = {
    "alerts": "all-clear",
    "pays_in_a_step": "invoice",
    "catches_everything": "work",
    "polls": "work",
    "times_out": "late",
    "races": [["fast", "second"], "slow", "slow"],
    "returns_a_map": ["a", "b"],
    "returns_a_chain": "a!",
    "inherits_env": "1",
    "groups_nothing": [],
    "groups_chains": ["a!", "b!"],
    "passes_an_array_and_a_file": "6.0",
    "passes_text_by_handle": 2_000_000,
    "catches_its_own_class": "caught",
    "catches_by_class": ["ValueError", "ConnectionError", "JobFailed"],
}
ERRORS = {
    ("maps_handles", False): r"\.result\(\)",
    ("maps_handles", True): r"\.result\(\)",
    ("passes_text", 2_000_000): "1048576.*handle",
    ("drops_a_map",): "never submitted",
    ("drops_a_chain",): "never submitted",
    ("drops_a_chain", True): "never submitted",
    ("lists_artifacts",): r"input=\[handle\]",
    ("gets_no_json",): "ResultNotSerializable.*pickle",
}


@pytest.mark.parametrize("name", RESULTS)
def test_results(site, name):
    assert site.start(name).result() == RESULTS[name]


@pytest.mark.parametrize("case", ERRORS, ids=lambda case: "-".join(map(str, case)))
def test_errors(site, case):
    with pytest.raises(blixard.JobFailed) as caught:
        site.start(*case).result()
    assert re.search(ERRORS[case], f"{caught.value.message} {caught.value.hint}")


def test_lost_file(site):
    assert outcome(site.start("writes_then_waits")) == ("UnsafeRun" if site.replays else "work")


def test_early_return(site, tmp_path):
    (inbox := tmp_path / "inbox").mkdir()
    (inbox / "a").touch()
    run = site.start("returns_early", str(inbox), allow_write=[inbox])
    assert outcome(run) == ("StepChanged" if site.replays else "publish")


@pytest.mark.parametrize(
    "case", [["charges_at_random", "sleep"], ["charges_at_random", "return"], ["charges_in_a_coroutine"]]
)
def test_random_argument(site, case):
    run = site.start(*case)
    assert (outcome(run), len(children(run))) == ("StepChanged" if site.replays else None, 1)


def test_changed_file(site, tmp_path):
    (day := tmp_path / "day").write_text("monday")
    run = site.start("bills", str(day), allow_read=[tmp_path])
    assert outcome(run) == "ChildFailed"
    day.write_text("tuesday")
    run.retry()
    assert (outcome(run), effects(run)) == ("StepChanged", ["mail", "monday"])
    run.retry(new_code=True)
    assert (run.result(), effects(run)) == ("mail", ["mail", "mail", "monday", "tuesday"])


def test_sets_across_a_restart(site):
    job_id = suspended(site.start("uses_sets")).id
    site.restart()
    (run := app.handle(job_id)).signal("go")
    assert run.result() == [{name: name.upper() for name in "abcdef"}, list("abcdef")]


@pytest.mark.parametrize("workflow", [True, False])
def test_concurrent_steps(site, workflow):
    (run := suspended(site.start("overtakes", workflow=workflow))).signal("go")
    assert run.result() == ["a", "b"]


def test_handled_failure(site):
    run = site.start("falls_back", retries=1)
    assert (run.result(), effects(run)) == ("mail", ["card", "invoice", "mail", "mail"])


@pytest.mark.parametrize("name", ["compensates", "releases_finally"])
def test_compensation(site, log_of, name):
    with pytest.raises(blixard.JobFailed, match="blixard rerun"):
        (run := site.start(name, True, retries=1)).result()
    assert effects(run) == ["release", "reserve", "ship"]
    with pytest.raises(blixard.JobFailed, match="blixard retry"):
        (run := site.start(name, False, retries=1)).result()
    run.retry()
    assert run.result() == "ship"
    assert re.search(r"call release.*cleanup=True", log_of(run))


def test_finally_runs_at_the_end(site, tmp_path):
    (work := tmp_path / "shared/work").mkdir(parents=True)
    assert site.start("removes_finally", str(work.parent), allow_write=[work.parent]).result() == "rows"
    assert not work.exists()


@pytest.mark.parametrize("end", ["cancel", "timeout"])
def test_cleanup(site, end):
    seconds = 45 if site.level == "maximum" else 10
    run = suspended(site.start("locks", total_timeout=seconds if end == "timeout" else 600))
    if end == "cancel":
        run.cancel()
    elif site.is_inline:
        site.clock.advance(seconds + 1)
    expected = {"work": "cancelled", "report": "cancelled", "unlock": "completed"}
    until(run.done)
    until(lambda: {child.name: child.state for child in children(run)} == expected)


def test_queue_concurrency(site):
    app.client.queues.set_limit("single", blixard.LimitRule(concurrency=1))
    first = suspended(site.start("waits_for_a_listener", queue="single"))
    second = site.start("groups_nothing", queue="single", priority=9)
    assert "waiting for its children" in str(second.why().reasons)
    assert (release_listener(first), second.result()) == ("done", [])
    assert first.detail().finished_at <= second.detail().started_at


@pytest.mark.parametrize(("policy", "winner"), [(WhenOver.DROP_NEWEST, 0), (WhenOver.CANCEL_OLDEST, 1)])
def test_strict_limits(site, policy, winner):
    app.client.limits.set("strict", blixard.LimitRule(concurrency=1, when_over=policy))
    flow = site.flow.options(limits=["strict"])
    runs = suspended(flow.submit("waits_for_a_listener")), flow.submit("waits_for_a_listener")
    assert (release_listener(runs[winner]), runs[1 - winner].state()) == ("done", "cancelled")


def test_rate_limit(site):
    app.client.limits.set("hourly", blixard.LimitRule(rate="1/h"))
    assert site.start("waits_twice", limits=["hourly"]).result() == ["a", "b"]


def test_backfill(site):
    app.schedule("hourly", site.flow, "0 * * * *", args=["reads_ticks"], overlap="skip", paused=True)
    since = dt.datetime(2025, 3, 1, 0, 30, tzinfo=dt.UTC)
    request = BackfillRequest(since=since, until=since + dt.timedelta(hours=3))
    runs = [app.handle(job_id) for job_id in app.client.schedules.backfill("hourly", request).ids]
    assert [run.result() for run in runs] == [[[hour, f"2025-03-01T0{hour}:00:00Z"]] * 2 for hour in (1, 2, 3)]
    for earlier, later in itertools.pairwise(runs):
        assert earlier.detail().finished_at <= children(later)[0].created_at


@release
def test_a_run_continues_from_a_backup(tmp_path):
    old, backup, new = (tmp_path / name for name in ("old", "backup", "new"))
    with Site("minimal", old) as site:
        site.restart()
        job_id = suspended(site.start("remembers")).id
        until(lambda: children(app.handle(job_id))[0].state == "completed")
    asyncio.run(make_backup(old / DATABASE, LocalBlobStore(old / BLOBS), backup, now=1, version="test"))
    asyncio.run(restore_backup(backup, new))
    with Site("minimal", new) as site:
        site.restart()
        assert app.client.store.resume().was_paused
        (run := app.handle(job_id)).signal("go", "restored")
        assert run.result() == [False, "restored"]


@pytest.mark.parametrize(("jobs", "files"), [(2, 150), pytest.param(10, 1_000, marks=release)])
def test_a_job_takes_many_files(site, jobs, files):
    assert outcome(site.start("merges_parts", jobs, files)) == files * sum(range(jobs))


@release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("site", ["standard"], indirect=True)
def test_a_job_takes_the_files_of_a_large_batch(site):
    assert site.start("merges_parts", 10_000, 1).result() == sum(range(10_000))
