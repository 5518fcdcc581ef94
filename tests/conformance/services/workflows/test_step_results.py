"""Each step gets its own result, with its type or with a warning."""

import asyncio
import contextlib
import datetime as dt
import types
from decimal import Decimal
from pathlib import Path

import pydantic
import pytest

import blixard
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import broken, calls, echo

pytestmark = cluster_in_release
job = blixard.current_job
any_job = pytest.mark.parametrize("workflow", [True, False])


class Author(pydantic.BaseModel):
    name: str


class Document(pydantic.BaseModel):
    author: Author


class Slotted:
    __slots__ = ("author",)

    def __init__(self, author):
        self.author = author


async def replay(rig, work, **options):
    """Run the work, sleep, and return the job after the second attempt."""
    sleeping = await rig.run(lambda: [work(), job().sleep(1)][0], **options)
    return await rig.advance(sleeping.id, 2)


@pytest.mark.parametrize("make", [Document, Slotted, types.SimpleNamespace])
async def test_objects_break_ties(rig, make):
    async def read(document):
        return echo(document.author.name)

    async def body():
        documents = [make(author=Author(name=name)) for name in ("ab" if job().attempt == 1 else "ba")]
        names = await asyncio.gather(*(job().step_async("read", read, document) for document in documents))
        job().sleep(1)
        return names

    sleeping = await rig.run(body, workflow=False)
    assert value_of(await rig.advance(sleeping.id, 2)) == ["b", "a"]
    assert calls == ["a", "b"]


class Site(types.SimpleNamespace):
    async def fetch(self, other):
        return echo(self.name + other.name)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [("a1 b1", "b1 a1", "b1 a1"), ("1a 1b", "1b 1a", "1b 1a"), ("a1 b2", "a2 b1", None), ("1a 1b", "2b 2a", None)],
)
@pytest.mark.parametrize("has_options", [False, True])
async def test_methods_get_their_own_results(rig, first, second, expected, has_options):
    """Each pair names a method's object and its argument. Letters are pages, and digits are interchangeable mirrors."""

    async def body():
        steps = job().step_options(retries=1) if has_options else job()
        pairs = (first if job().attempt == 1 else second).split()
        results = await asyncio.gather(
            *(steps.step_async("fetch", Site(name=owner).fetch, Site(name=other)) for owner, other in pairs)
        )
        job().sleep(1)
        return results

    sleeping = await rig.run(body, workflow=False)
    ended = await rig.advance(sleeping.id, 2)
    if expected is None:
        assert ended.error.type == "StepChanged"
    else:
        assert (value_of(ended), calls) == (expected.split(), first.split())


@pytest.mark.parametrize("workflow", [False, True])
@pytest.mark.parametrize("fails", [False, True])
async def test_calls_inside_a_step_are_not_replayed_outside(rig, workflow, fails):
    def outer():
        job().step("inner", job().sleep, 10)
        if fails:
            raise KeyError

    def body():
        with contextlib.suppress(KeyError):
            job().step("outer", outer)
        job().sleep(10)
        job().sleep(10)
        return job().step("last", echo, "done")

    sleeping = await rig.run(body, workflow=workflow)
    assert [(await rig.advance(sleeping.id, 11)).state for _ in range(3)] == ["pending", "pending", "completed"]


@pytest.mark.parametrize("workflow", [False, True])
async def test_a_retry_waits_again_inside_a_step(rig, workflow):
    waiting = await rig.run(lambda: job().step("ask", job().wait_for, "approve", 10), workflow=workflow)
    for _ in range(2):
        assert (await rig.advance(waiting.id, 11)).error.type == "WaitTimedOut"
        assert (await rig.retry(waiting.id)).state == "pending"


@pytest.mark.parametrize("is_async", [False, True])
async def test_sequential_steps_keep_their_order(rig, is_async):
    def load_order():
        return types.SimpleNamespace(status="paid" if calls else "new")

    def advance(order):
        return echo(order.status)

    async def advance_async(order):
        return advance(order)

    def body():
        statuses = [job().step("advance", advance, load_order()) for _ in range(2)]
        job().sleep(1)
        return statuses

    async def body_async():
        statuses = [await job().step_async("advance", advance_async, load_order()) for _ in range(2)]
        job().sleep(1)
        return statuses

    sleeping = await rig.run(body_async if is_async else body, workflow=False)
    assert value_of(await rig.advance(sleeping.id, 2)) == calls == ["new", "paid"]


async def test_changing_objects_still_match(rig):
    def toggle(switch):
        switch.is_on = not switch.is_on
        return echo(len(calls))

    def work():
        switch = types.SimpleNamespace(is_on=False)
        toggled = [job().step("toggle", toggle, switch) for _ in range(4)]
        return [*toggled, job().step("other", toggle, types.SimpleNamespace(is_on=job().attempt))]

    assert value_of(await replay(rig, work, workflow=False)) == calls == [0, 1, 2, 3, 4]


async def test_shrinking_list_stops(rig):
    inbox = list("abcd")
    broken.add("c")
    failed = await rig.run(
        lambda: [job().step("load", lambda name: inbox.remove(echo(name)), name) for name in sorted(inbox)],
        workflow=False,
    )
    broken.clear()
    assert (await rig.retry(failed.id)).error.type == "StepChanged"


@any_job
async def test_returns_keeps_the_type(rig, workflow):
    def work():
        stock = job().step_options(returns=dict[int, Decimal]).step("stock", lambda: {7: Decimal("1.5")})
        author = job().step_options(returns=Author).step("author", Author, name="Ada")
        return str(stock[7] * 2), author.name

    ended = await replay(rig, work, workflow=workflow)
    assert value_of(ended) == ["3.0", "Ada"]
    assert not (await rig.detail(ended.id)).warnings


async def test_returns_reads_the_plain_result_of_an_old_run(rig):
    await make_old(rig)

    def work():
        steps = job() if job().attempt == 1 else job().step_options(returns=dt.date)
        calls.append(steps.step("day", dt.date, 2026, 1, 1))

    await replay(rig, work)
    assert calls == ["2026-01-01", dt.date(2026, 1, 1)]


@any_job
async def test_retries_count_per_step(rig, workflow):
    async def ask(number, retries):
        if calls.count(echo(number)) == 1:
            raise ConnectionError
        return retries

    async def body():
        return [await job().step_options(retries=1).step_async("ask", ask, n, retries=7) for n in range(4)]

    assert await rig.result(body, workflow=workflow) == [7] * 4


async def test_stored_error_names_step_options(rig):
    def body():
        try:
            job().step("fetch", int, "x")
        except ValueError:
            job().sleep(1)
            raise

    assert "step_options(retries=" in (await replay(rig, body, workflow=False)).error.hint


async def test_lock_outside_a_step(rig):
    assert "acquire locks in a step" in (await replay(rig, Path("lock").mkdir)).error.hint


async def test_replay_fetches_results_in_pages(rig):
    assert value_of(await replay(rig, lambda: [job().step("a", int, n) for n in range(201)])) == list(range(201))
    assert (rig.job_calls["step_results"], rig.job_calls["step"]) == (2, 0)


async def test_open_file_is_flushed(both):
    def body():
        with Path("lines").open("a") as file:
            for line in "abc":
                job().step(f"write {line}", file.write, echo.submit(line).result())

    await both.result(body)
    written = await asyncio.to_thread(Path("lines").read_text)
    assert written == "abc"
