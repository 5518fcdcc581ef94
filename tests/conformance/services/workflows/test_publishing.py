"""A replay brings back neither an older published value nor older progress."""

import asyncio
import contextlib
import itertools
import random
from pathlib import Path

import msgspec
import pytest

import blixard
from blixard.domain.image import BUILDING_IMAGE
from blixard.domain.lease import AttemptProgress
from blixard.job.publishing import RECENT_CALLS
from blixard.job.units import enter_units
from blixard.protocol.jobs.published import PublishedQuery
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import cluster_in_release, value_of
from tests.conformance.services.workflows.jobs import echo

pytestmark = cluster_in_release
job = blixard.current_job
any_job = pytest.mark.parametrize("workflow", [True, False])


@pytest.fixture
def stored(rig, monkeypatch):
    """The values that jobs have sent to the store, in order."""
    values, handle_call = [], rig.handle_call

    async def record(call, kind, payload):
        if kind == "publish":
            values.append(msgspec.json.decode(payload)["value"])
        return await handle_call(call, kind, payload)

    monkeypatch.setattr(rig, "handle_call", record)
    return values


@pytest.fixture(params=["equal", "changing"])
def status(request):
    """Publishes a status. A changing one differs in each attempt, as one with a time does."""
    times = itertools.count() if request.param == "changing" else itertools.repeat(0)
    return lambda name: job().publish("status", [name, next(times)])


def list_changes(stored):
    return [name for name, _ in itertools.groupby(name for name, _ in stored)]


def fail_in(*attempts):
    if job().attempt in attempts:
        raise ValueError("failed")


async def read(rig, job_id):
    page = await rig.plane.published.read(rig.plane.queries, NAMESPACE, job_id, PublishedQuery())
    return {key: msgspec.json.decode(value) for key, value in page.values.items()}


async def resume(rig, job_id, times=1):
    for _ in range(times):
        await rig.signal(job_id, "next")
        found = await rig.finish(job_id)
    return found


@any_job
async def test_waits(rig, stored, status, workflow):
    def body():
        for name in ("placed", "open", "placed", "shipped"):
            status(name)
            job().wait_for("next")

    waiting = await rig.run(body, workflow=workflow)
    value_of(await resume(rig, waiting.id, 4))
    assert list_changes(stored) == ["placed", "open", "placed", "shipped"]


@any_job
async def test_a_replay_writes_nothing_and_reads_once(rig, workflow):
    def body():
        for number in range(5):
            job().publish(f"reply {number}", number)
        job().wait_for("next")

    await resume(rig, (await rig.run(body, workflow=workflow)).id)
    assert (rig.job_calls["publish"], rig.job_calls["publication_marks"]) == (5, 1)
    assert await rig.count("steps") == 1


@any_job
async def test_a_retry_of_many_calls(rig, stored, status, workflow):
    count = 3 * RECENT_CALLS

    def body():
        for number in range(count):
            status(number % 2)
            if number == 2 * RECENT_CALLS:
                fail_in(1)
            if number == 5 and not workflow:
                fail_in(2)

    failed = await rig.run(body, workflow=workflow)
    value_of(await rig.retry(failed.id) if workflow else await rig.retry((await rig.retry(failed.id)).id))
    assert list_changes(stored) == [number % 2 for number in range(count)]


async def test_a_cancelled_step_that_runs_again_brings_no_value_back(rig, stored):
    async def think():
        job().publish("status", ["thinking", job().attempt])
        await asyncio.Event().wait()

    async def body():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(job().step_async("think", think), 0.05)
        job().publish("status", ["approve?", 0])
        job().sleep(60)

    value_of(await rig.advance((await rig.run(body, workflow=False)).id, 100))
    assert list_changes(stored) == ["thinking", "approve?"]


@any_job
async def test_a_skipped_step_keeps_its_value(rig, stored, status, workflow):
    def pay():
        status("paying")
        job().step("receipt", status, "paid")

    def body():
        status("placed")
        job().step("pay", pay)
        job().wait_for("next")
        job().wait_for("next")
        job().publish("other", ["other", 0])

    waiting = await rig.run(body, workflow=workflow)
    value_of(await resume(rig, waiting.id, 2))
    assert list_changes(stored) == ["placed", "paying", "paid", "other"]


@any_job
async def test_a_step_that_waits(rig, stored, status, workflow):
    def ask():
        status("drafting")
        job().step("send", status, "sent")
        job().wait_for("next")
        status("asking")
        job().wait_for("next")
        status("answered")

    def body():
        status("placed")
        job().step("ask", ask)
        status("done")

    value_of(await resume(rig, (await rig.run(body, workflow=workflow)).id, 2))
    assert list_changes(stored) == ["placed", "drafting", "sent", "asking", "answered", "done"]


@any_job
async def test_a_step_that_runs_again_with_fewer_calls(rig, stored, workflow):
    def answer():
        for text in ("It", "It is", "It is safe") if job().attempt == 1 else ("No",):
            job().publish("answer", text)
        fail_in(1)

    def body():
        job().step("answer", answer)
        return stored[-1]

    assert value_of(await rig.retry((await rig.run(body, workflow=workflow)).id)) == "No"


@any_job
@pytest.mark.parametrize("last", ["paid", None])
async def test_a_retry_on_another_path(rig, workflow, last):
    def body():
        job().publish("status", "charging")
        try:
            job().step("charge", fail_in, 1)
        except ValueError:
            job().publish("status", "declined")
            job().publish("status", "refunded")
            raise
        if last:
            job().publish("status", last)

    failed = await rig.run(body, workflow=workflow)
    assert await read(rig, failed.id) == {"status": "refunded"}
    value_of(await rig.retry(failed.id))
    assert await read(rig, failed.id) == {"status": last or "charging"}


@any_job
@pytest.mark.parametrize("in_task", [True, False])
async def test_another_path_may_lead_to_an_earlier_value(rig, stored, workflow, in_task):
    async def body():
        job().publish("status", "charging")
        if job().attempt == 2:
            call = job().publish_async("status", "asking the bank")
            await (asyncio.create_task(call) if in_task else call)
        job().publish("status", "declined")
        fail_in(1)

    value_of(await rig.retry((await rig.run(body, workflow=workflow)).id))
    assert stored == ["charging", "declined", "asking the bank", "declined"]


async def test_a_nested_step_of_a_concurrent_job_is_not_passed_early(rig, stored, status):
    async def body():
        await asyncio.create_task(job().step_async("load", asyncio.sleep, 0))
        status("placed")
        job().step("pay", job().step, "receipt", status, "paid")
        job().wait_for("next")

    value_of(await resume(rig, (await rig.run(body, workflow=False)).id))
    assert list_changes(stored) == ["placed", "paid"]


@any_job
async def test_a_retry_that_waits_again(rig, workflow):
    def body():
        job().publish("requests", ["refund"])
        try:
            job().wait_for("approval", timeout=5)
        except blixard.WaitTimedOut:
            job().publish("requests", [])
            raise

    failed = await rig.advance((await rig.run(body, workflow=workflow)).id, 6)
    assert await read(rig, failed.id) == {"requests": []}
    assert (await rig.retry(failed.id)).state == "pending"
    assert await read(rig, failed.id) == {"requests": ["refund"]}


async def test_an_earlier_failure_publishes_only_what_is_new(rig, stored):
    def body():
        for name in "abc":
            job().publish("status", name)
            fail_in(2)
            if job().attempt == 3:
                job().publish("status", "failed")
                fail_in(3)
            if name == "c":
                fail_in(1)

    failed = await rig.run(body, workflow=False)
    await rig.retry(failed.id)
    await rig.retry(failed.id)
    assert stored == ["a", "b", "c", "failed"]


async def test_replayed_calls_count_once_among_the_recent_ones(rig, stored):
    def body():
        if job().attempt == 3:
            job().publish("status", "failed")
            fail_in(3)
        for number in range(RECENT_CALLS // 2 + job().attempt):
            job().publish("status", number)
        fail_in(1, 2)

    failed = await rig.run(body, workflow=False)
    await rig.retry(failed.id)
    await rig.retry(failed.id)
    assert stored == [*range(RECENT_CALLS // 2 + 2), "failed"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("aa", "bbaa", ["a1", "a2", "b2"]),
        ("aab", "bbaa", ["a1", "a2", "b1", "b2"]),
        ("ab", "baab", ["a1", "b1", "a2", "b2"]),
    ],
)
async def test_tasks_in_another_order(rig, stored, first, second, expected):
    async def body():
        turns, changed = list(first if job().attempt == 1 else second), asyncio.Condition()

        async def work(name):
            for number in range(turns.count(name)):
                async with changed:
                    await changed.wait_for(lambda: turns[0] == name)
                    await job().publish_async("status", f"{name}{number + 1}")
                    del turns[0]
                    changed.notify_all()

        await asyncio.gather(work("a"), work("b"))
        fail_in(1)

    value_of(await rig.retry((await rig.run(body, workflow=False)).id))
    assert stored == expected


async def test_a_workflow_s_tasks(rig, stored):
    async def work(name):
        for number in range(2):
            await job().publish_async("status", await echo.submit(f"{name}{number}").result_async())

    async def body():
        await asyncio.gather(work("a"), work("b"))

    await rig.result(body)
    assert sorted(stored) == ["a0", "a1", "b0", "b1"]


async def test_continuations(rig, stored):
    def body(number=0):
        if number == 0:
            job().publish("first", "kept")
        job().publish("status", "idle")
        job().wait_for("next")
        job().publish("status", "busy")
        job().wait_for("next")
        if number == 0:
            job().continue_as_new("main", 1)

    ended = await resume(rig, (await rig.run(body)).id, 4)
    assert stored == ["kept", "idle", "busy", "idle", "busy"]
    assert await read(rig, ended.id) == {"first": "kept", "status": "busy"}


@pytest.mark.parametrize("resumes", [True, False])
@pytest.mark.parametrize("fails_after", ["train", "test", "checkpoint"])
async def test_checkpoints(rig, stored, status, resumes, fails_after):
    def body():
        path = Path("out/epoch")
        if resumes:
            status("starting")
            job().resume()
        for epoch in range(int(path.read_text()) if path.exists() else 0, 3):
            for phase in ("train", "test", "checkpoint"):
                path.write_text(str(epoch + 1))
                job().checkpoint() if phase == "checkpoint" else status(phase)
                if (epoch, phase) == (1, fails_after):
                    fail_in(1)

    value_of(await rig.retry((await rig.run(body, workflow=False)).id))
    assert list_changes(stored) == ["starting"] * resumes + ["train", "test"] * 3


async def test_a_skipped_unit_keeps_its_value(rig, stored):
    class Node(msgspec.Struct):
        path: str

    def body():
        job().publish("status", "starting")
        for path in ["plan", "search"] if job().attempt == 1 else ["write"] * (job().attempt == 2):
            with enter_units(lambda path=path: Node(path)):
                job().publish("status", path)
        fail_in(1, 2)

    failed = await rig.run(body, workflow=False)
    await rig.retry(failed.id)
    value_of(await rig.retry(failed.id))
    assert stored == ["starting", "plan", "search", "write"]


def draw_program(rng, names, depth=0):
    """Return a list of ``(operation, name, nested program)``."""
    operations = rng.choices(["a", "a", "b", "wait", "fail", *["step"] * 2 * (depth < 2)], k=rng.randint(1, 6))
    return [(each, next(names), draw_program(rng, names, depth + 1) if each == "step" else []) for each in operations]


def list_published(program, key):
    return [each for kind, name, nested in program for each in ([name] if kind == key else list_published(nested, key))]


@any_job
@pytest.mark.parametrize("is_changing", [False, True])
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(n, marks=pytest.mark.release) for n in range(5, 50))])
async def test_drawn_programs(rig, stored, workflow, is_changing, seed):
    """Whatever waits and failures interrupt a program, each key has the values of one uninterrupted run, in order."""
    rng, names, failed = random.Random(seed), itertools.count(), set()
    program = draw_program(rng, names) + draw_program(rng, names)

    def interpret(part):
        for operation, name, nested in part:
            if operation == "step":
                job().step(f"step {name}", lambda nested=nested: interpret(nested))
            elif operation == "wait":
                job().wait_for("next")
            elif operation != "fail":
                job().publish(operation, [name, job().attempt * is_changing])
            elif name not in failed:
                failed.add(name)
                raise ValueError(name)

    found = await rig.run(lambda: interpret(program), workflow=workflow)
    while found.state != "completed":
        assert found.state == "pending" or found.error.type == "ValueError", found.error
        found = await (resume(rig, found.id) if found.state == "pending" else rig.retry(found.id))
    for key in "ab":
        expected = list_published(program, key)
        assert list_changes([value for value in stored if value[0] in expected]) == expected


async def test_a_workflow_cannot_read_a_child_s_values(rig):
    failed = await rig.run(lambda: echo.submit(1).published("status"))
    assert "published() is not available inside a workflow" in failed.error.message


@pytest.fixture
def reported(monkeypatch):
    """The notes of the progress reports that have reached a worker."""
    notes, tell = [], blixard.JobContext.tell

    def record(self, kind, payload):
        if kind == "progress":
            notes.append(payload.note)
        tell(self, kind, payload)

    monkeypatch.setattr(blixard.JobContext, "tell", record)
    return notes


def report(note):
    job().progress(1, note=note)


@any_job
async def test_progress_stays_during_a_replay(rig, reported, workflow):
    def approve():
        report("asking")
        job().wait_for("next")
        report("approved")

    def body():
        report("placed")
        job().step("pay", report, "paying")
        report("paid")
        job().wait_for("next")
        job().step("approve", approve)
        report("shipped")

    waiting = await rig.run(body, workflow=workflow)
    await rig.signal(waiting.id, "next")
    call = await rig.claim()
    assert (await rig.job(waiting.id)).progress.note == "paid"
    await rig.report(await rig.execute(call))
    value_of(await resume(rig, waiting.id))
    assert reported == ["placed", "paying", "paid", "asking", "approved", "shipped"]


async def test_progress_of_a_workflow_that_awaits_children(rig, reported):
    def body():
        for handle in [echo.submit(name) for name in "abc"]:
            report(handle.result())
            job().sleep(1)

    waiting = await rig.run(body)
    for _ in range(3):
        ended = await rig.advance(waiting.id, 2)
    value_of(ended)
    assert reported == ["a", "b", "c"]


async def test_progress_before_resume(rig, reported):
    def body():
        report("starting")
        report("resumed" if job().resume() else "first")
        job().checkpoint()
        fail_in(1)

    await rig.retry((await rig.run(body, workflow=False)).id)
    assert reported == ["starting", "first", "resumed"]


async def test_a_retry_from_the_start_has_no_progress(rig):
    def body():
        report("half")
        fail_in(1)

    failed = await rig.run(body, workflow=False)
    await rig.plane.commands.retry_job(NAMESPACE, failed.id)
    await rig.claim()
    assert (failed.progress.note, (await rig.job(failed.id)).progress) == ("half", None)


async def test_an_image_build_does_not_replace_progress(rig):
    def body():
        report("paid")
        job().wait_for("next")

    waiting = await rig.run(body, workflow=False)
    await rig.signal(waiting.id, "next")
    call = await rig.claim()
    building = AttemptProgress(call.ref, 1, None, f"{BUILDING_IMAGE} (1 s): resolving")
    await rig.plane._core.repositories.leases.record_progress(call.session, [building], rig.clock.now())
    assert (await rig.job(waiting.id)).progress.note == "paid"


async def test_a_long_note_is_visibly_cut(rig):
    ended = await rig.run(lambda: report("x" * 501), workflow=False)
    assert ended.progress.note == "x" * 499 + "…"
