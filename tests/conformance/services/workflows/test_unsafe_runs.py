"""A workflow that is known to be wrong fails, and no automatic retry repeats a side effect because of that."""

import asyncio
import contextlib
import gc
from pathlib import Path

import pytest

import blixard
from blixard.domain.state_machine import JobState
from blixard.sdk.installed import outbox
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import bodies, broken, calls, echo, flow, refuse

pytestmark = cluster_in_release
job = blixard.current_job
TWICE = blixard.RetryPolicy(retries=2, delay=0)


@pytest.fixture
def _collect_tasks():
    yield
    # Collecting a failed task logs a traceback, which on Python 3.11.2 breaks an ast.parse() that it interrupts.
    gc.collect()


def catch(work):
    with contextlib.suppress(blixard.errors.JobError):
        work()


def translate(handle):
    try:
        handle.result()
    except blixard.errors.JobError as error:
        raise RuntimeError("the load failed") from error


async def in_task_group(handle):
    async with asyncio.TaskGroup() as group:
        group.create_task(handle.result_async())


# Children that only a user retries

PARENTS = {
    "awaited": lambda name: refuse.submit(name).result(),
    "never awaited": lambda name: bool(refuse.submit(name)),
    "map": lambda name: list(refuse.map([name])),
    "job.submit": lambda name: job().submit(refuse, name),
    "chain": lambda name: translate(echo.submit(refuse.submit(name))),
    "translated": lambda name: translate(refuse.submit(name)),
    "task group": lambda name: in_task_group(refuse.submit(name)),
}


@pytest.mark.parametrize("parent", PARENTS.values(), ids=PARENTS)
async def test_a_stopped_child_stops_its_parent(rig, parent):
    broken.add("UnsafeRun")
    failed = await rig.run(lambda: parent("UnsafeRun"), retry=TWICE)
    assert (failed.state, failed.metadata.failures, calls) == (JobState.FAILED, 1, ["UnsafeRun"])
    broken.clear()
    value_of(await rig.retry(failed.id))


@pytest.mark.parametrize("name", ["UnsafeRun", "ValueRefused", "StepChanged"])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_retry_for_another_reason_leaves_a_stopped_child(rig, name, is_nested):
    def body():
        echo.submit(refuse.submit(name))
        list(refuse.map([name], return_exceptions=True))
        raise ConnectionError

    broken.add(name)
    bodies["inner"] = body
    failed = await rig.run((lambda: flow.submit("inner")) if is_nested else body, retry=TWICE)
    assert (failed.metadata.failures, calls) == (3, [name] * 2)


async def test_a_fallback_for_a_stopped_child_is_retried(rig):
    def body():
        try:
            refuse.submit("UnsafeRun").result()
        except blixard.JobFailed:
            echo.submit("fallback").result()

    broken.update(["UnsafeRun", "fallback"])
    await rig.run(body, retry=TWICE)
    assert calls == ["UnsafeRun", *["fallback"] * 3]


async def refuse_in_task_group():
    async def work():
        refuse("UnsafeRun")

    async with asyncio.TaskGroup() as group:
        group.create_task(work())


def refuse_and_wrap():
    try:
        refuse("UnsafeRun")
    except blixard.UnsafeRun:
        raise RuntimeError("the import failed") from None


@pytest.mark.parametrize("body", [refuse_in_task_group, refuse_and_wrap])
async def test_a_wrapped_error_is_not_retried(rig, body):
    broken.add("UnsafeRun")
    await rig.run(body, retry=TWICE, workflow=False)
    assert calls == ["UnsafeRun"]


INNER_JOBS = {
    "task group": (refuse_in_task_group, False),
    "wrapped": (refuse_and_wrap, False),
    "stopped child": (lambda: translate(refuse.submit("UnsafeRun")), True),
    "compensation": (lambda: order(release), True),
    "unread": (lambda: watch("unread"), True),
}


@pytest.mark.usefixtures("_collect_tasks")
@pytest.mark.parametrize(("body", "workflow"), INNER_JOBS.values(), ids=INNER_JOBS)
async def test_a_stop_reaches_every_enclosing_workflow(rig, body, workflow):
    broken.update(["UnsafeRun", "ship", "bad"])
    bodies.update(inner=body, middle=lambda: flow.options(workflow=workflow, retry=TWICE).submit("inner"))
    failed = await rig.run(lambda: flow.options(retry=TWICE).submit("middle").result(), retry=TWICE)
    assert [each.metadata.failures for each in await rig.named("flow")] == [1, 1, 1]
    assert len(calls) == len(set(calls))
    broken.clear()
    value_of(await rig.retry(failed.id))


# A failure that another child followed


def order(undo, ship=lambda: echo.submit("ship").result()):
    echo.submit("reserve").result()
    try:
        ship()
    except ValueError:
        undo()
        raise
    return "shipped"


def release():
    echo.submit("release").result()


ORDERS = {
    "child": lambda: order(release),
    "map": lambda: order(lambda: list(echo.map(["release"]))),
    "job.submit": lambda: order(lambda: job().submit(echo, "release")),
    "failed step": lambda: order(release, lambda: job().step("ship", echo, "ship")),
    "handler": lambda: order(None, lambda: echo.options(after=echo.submit("ship").when("failed")).submit("release")),
}


@pytest.mark.parametrize("body", ORDERS.values(), ids=ORDERS)
async def test_only_a_user_retries_after_a_compensation(rig, body):
    broken.add("ship")
    failed = await rig.run(body, retry=TWICE)
    assert (failed.state, calls) == (JobState.FAILED, ["reserve", "ship", "release"])
    assert f"`blixard retry {failed.id}`" in failed.error.hint
    assert failed.error.type in {"ChildFailed", "ValueError"}
    broken.clear()
    assert value_of(await rig.retry(failed.id)) == "shipped"
    assert calls == ["reserve", "ship", "release", "ship"]


async def test_a_cleanup_names_the_rerun(rig):
    broken.add("ship")
    failed = await rig.run(lambda: order(lambda: echo.options(cleanup=True).submit("release")), retry=TWICE)
    assert (failed.error.type, failed.metadata.failures) == ("ChildFailed", 1)
    assert f"`blixard rerun {failed.id}`" in failed.error.hint


def handle_an_earlier_failure():
    first = echo.submit("first")
    echo.options(after=first.when("failed")).submit("handler")
    catch(first.result)
    order(lambda: None)


@pytest.mark.parametrize(
    "body", [lambda: order(lambda: job().step("alert", echo, "alert")), handle_an_earlier_failure], ids=["step", "kept"]
)
async def test_other_failures_are_retried(rig, body):
    broken.update(["first", "ship"])
    await rig.run(body, retry=TWICE)
    assert (calls.count("ship"), calls.count("alert") + calls.count("handler")) == (3, 1)


async def test_an_old_run_is_retried_after_its_alert(rig):
    await make_old(rig)
    broken.add("ship")
    await rig.run(lambda: order(lambda: echo.submit("alert").result()), retry=TWICE)
    assert calls.count("ship") == 3


# Errors in asyncio tasks


async def watch(way):
    child, slow = echo.submit("bad"), echo.options(priority=-1).submit("slow")
    task, other = asyncio.create_task(child.result_async()), asyncio.create_task(slow.result_async())
    if way == "nested":
        task = asyncio.create_task(asyncio.wait_for(task, None))
    if way.startswith("FIRST"):
        await asyncio.wait([task, other], return_when=way)
    elif way not in {"await early", "gather"}:
        await asyncio.wait([task])
    with contextlib.suppress(blixard.JobFailed):
        match way:
            case "await" | "await early":
                await task
            case "gather":
                await asyncio.gather(task, return_exceptions=True)
            case "result" | "exception" | "cancel":
                getattr(task, way)()
            case "handle":
                await child.result_async()


@pytest.mark.parametrize("way", ["unread", "nested", "FIRST_COMPLETED", "FIRST_EXCEPTION"])
@pytest.mark.usefixtures("_collect_tasks")
async def test_an_unread_failure_fails_the_run(rig, way):
    broken.add("bad")
    failed = await rig.run(lambda: watch(way), retry=TWICE)
    assert (failed.error.type, calls.count("bad")) == ("ChildFailed", 1)
    assert "never read the asyncio task" in failed.error.hint
    broken.clear()
    value_of(await rig.retry(failed.id))


@pytest.mark.parametrize("way", ["await", "await early", "gather", "result", "exception", "cancel", "handle"])
@pytest.mark.usefixtures("_collect_tasks")
async def test_a_read_failure_is_handled(rig, way):
    broken.add("bad")
    await rig.result(lambda: watch(way))


async def race(way):
    tasks = [asyncio.create_task(echo.submit(name).result_async()) for name in ("winner", "loser")]
    if way == "as_completed":
        winner = await next(iter(asyncio.as_completed(tasks)))
    else:
        (first,), pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winner = first.result()
    await echo.submit("next").result_async()
    if way == "waited again":
        await asyncio.wait(pending)
    return winner


@pytest.mark.parametrize("way", ["wait", "as_completed"])
@pytest.mark.usefixtures("_collect_tasks")
async def test_the_loser_of_a_race_may_fail(both, way):
    broken.add("loser")
    assert await both.result(lambda: race(way)) == "winner"
    assert calls == ["winner", "loser", "next"]


@pytest.mark.usefixtures("_collect_tasks")
async def test_a_loser_counts_if_it_is_awaited_again(rig):
    broken.add("loser")
    assert (await rig.run(lambda: race("waited again"))).error.type == "ChildFailed"


# Maps and pipelines that are never submitted


def drop_and_exit():
    blixard.chain(echo.call(1))
    raise SystemExit(0)


DROPPED = {
    "map": lambda: bool([echo.submit(0), echo.map([1])]),
    "map_async": lambda: bool(echo.map_async([1])),
    "chain": lambda: bool(blixard.chain(echo.call(1))),
    "group": lambda: bool(blixard.group(echo.call(1))),
    "exit": drop_and_exit,
}


@pytest.mark.parametrize("body", DROPPED.values(), ids=DROPPED)
async def test_a_dropped_pipeline_fails_the_run(rig, body):
    failed = await rig.run(body, retry=TWICE)
    assert (failed.error.type, failed.metadata.failures) == ("UnsafeRun", 1)
    assert "flow.echo was never submitted" in failed.error.message


async def test_empty_and_combined_pipelines_are_not_dropped(rig):
    await rig.result(
        lambda: bool([echo.map([]), blixard.group([]), blixard.chain(echo.call(1)).then(echo.call()).submit()])
    )


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_pipeline_that_may_have_been_skipped_warns(rig, is_old):
    if is_old:
        await make_old(rig)
    broken.add("a")
    ended = await rig.run(
        DROPPED["map"] if is_old else lambda: catch(lambda: list(zip(echo.map("a"), echo.map("b"), strict=True)))
    )
    value_of(ended)
    assert "never submitted" in (await rig.detail(ended.id)).warnings[0]


# Output files


def write(name="report.txt"):
    Path("out", name).write_text("rows")


def delete():
    Path("out/report.txt").unlink(missing_ok=True)


async def write_async():
    write()


async def write_in_a_task():
    await job().step_async("write", write_async)
    await echo.submit(1).result_async()


def write_among_others():
    for number in range(30):
        write(str(number))
    job().step("write", write)
    echo.submit(1).result()


LOSSES = {
    "wait": lambda: [job().step("write", write), echo.submit(1).result()],
    "final wait": lambda: [job().step("write", write), echo.submit(1)],
    "retry": lambda: [job().step("write", write), 1 / (job().attempt - 1)],
    "asynchronous": write_in_a_task,
    "among others": write_among_others,
}
NO_LOSSES = {
    "outside steps": lambda: [write(), job().step("other", int), echo.submit(1).result()],
    "deleted after the wait": lambda: [write(), job().step("other", int), echo.submit(1).result(), delete()],
    "deleted before the wait": lambda: [job().step("write", write), delete(), echo.submit(1).result()],
    "deleted by a step": lambda: [job().step("write", write), job().step("delete", delete), echo.submit(1).result()],
    "written again": lambda: [job().step("write", write), echo.submit(1).result(), write()],
    "after the last wait": lambda: [echo.submit(1).result(), job().step("write", write)],
}


@pytest.mark.parametrize("body", LOSSES.values(), ids=LOSSES)
async def test_a_lost_file_fails_the_run(rig, body):
    error = (await rig.run(body, retry=TWICE)).error
    assert (error.type, error.retryable) == ("UnsafeRun", False)
    assert "'out/report.txt', which step('write')" in error.message


@pytest.mark.parametrize("body", NO_LOSSES.values(), ids=NO_LOSSES)
async def test_other_files_are_not_lost(rig, body):
    await rig.result(body)


async def test_new_code_may_remove_the_step_of_a_lost_file(rig):
    failed = await rig.run(LOSSES["wait"])
    bodies["main"] = lambda: echo.submit(1).result()
    assert value_of(await rig.retry(failed.id, new_code=True)) == 1


# Jobs that a workflow adds to an outbox


@blixard.App("mailer", installed=True).job
def mail(*_):
    pass


class Outbox:
    """Rows whose transactions the test controls."""

    def __init__(self):
        self.committed = []

    def enqueue(self, *args, commits=True):
        row = outbox.make_row(*mail.call(*args).bind())

        def add(on_commit):
            if commits:
                self.committed.append(row[0])
                if on_commit is not None:
                    on_commit()

        return outbox.add_once(row, add)


@pytest.fixture
def box():
    return Outbox()


async def test_replays_and_retries_enqueue_each_call_once(both, box):
    def body():
        ids = [box.enqueue(), box.enqueue(), job().step("mail", box.enqueue)]
        echo.submit(ids).result()
        ids.append(box.enqueue())
        return ids if job().attempt > 2 else 1 / 0

    assert await both.result(body, retry=TWICE) == box.committed
    assert len(set(box.committed)) == 4


async def test_an_enqueue_that_was_rolled_back_is_repeated(rig, box):
    await rig.result(lambda: [box.enqueue(commits=job().attempt > 1), echo.submit(1).result(), echo.submit(2)])
    assert len(box.committed) == 1


async def test_a_changed_enqueue_stops_the_run(rig, box):
    failed = await rig.run(lambda: [box.enqueue(job().attempt), echo.submit(1).result()])
    assert (failed.error.type, len(box.committed)) == ("StepChanged", 1)


async def test_an_enqueue_that_new_code_has_changed_needs_confirmation(rig, box):
    failed = await rig.run(lambda: [box.enqueue("EUR"), 1 / 0])
    bodies["main"] = lambda: box.enqueue("USD")
    assert ((await rig.retry(failed.id, new_code=True)).error.type, len(box.committed)) == ("StepChanged", 1)
    assert value_of(await rig.retry(failed.id, new_code=True)) == box.committed[1]


async def test_an_enqueue_may_be_a_compensation(rig, box):
    broken.add("ship")
    assert (await rig.run(lambda: order(box.enqueue), retry=TWICE)).metadata.failures == 1
