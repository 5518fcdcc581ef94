"""A workflow submits each child once, holds no slot while it waits, and ends after its children."""

import asyncio
import datetime as dt
import random
import re
import uuid

import pytest

import blixard
from blixard.domain.job_io.workflow_call import WorkflowCall
from blixard.domain.job_limits import LimitRule, WhenOver
from blixard.domain.outcome import OutcomeKind
from blixard.domain.quota import Quota
from blixard.domain.state_machine import JobState
from blixard.protocol.jobs import SignalRequest
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import value_of
from tests.conformance.services.workflows.jobs import append, bodies, calls, echo, flow, listen, next_day, repeat


async def test_a_chain_takes_two_attempts_and_its_handle_stands_for_the_result(rig):
    def body():
        parts = blixard.group(append.call(suffix) for suffix in "bc")
        return blixard.chain(echo.call("a"), parts, echo.call()).submit()

    job = await rig.run(body)
    assert (value_of(job), job.metadata.attempt) == (["ab", "ac"], 2)
    assert calls == ["a", "ab", "ac", ["ab", "ac"]]


async def test_each_further_wait_adds_an_attempt_and_equal_calls_are_separate_children(rig):
    job = await rig.run(lambda: [echo.submit(1).result(), echo.submit(1).result(), *echo.map([2, 2])])
    assert (value_of(job), job.metadata.attempt, calls) == ([1, 1, 2, 2], 4, [1, 1, 2, 2])


async def test_handles_and_batches_are_resolved_inside_containers(rig):
    def body():
        batch, empty = echo.submit_batch([1, 2]), echo.submit_batch([])
        return {"all": batch, "rest": (echo.submit(batch), [echo.submit(empty)], list(echo.map([])))}

    assert await rig.result(body) == {"all": [1, 2], "rest": [[1, 2], [[]], []]}


@pytest.mark.parametrize("outcome", ["returns", "raises"])
async def test_a_workflow_ends_only_after_its_children(rig, outcome):
    def body():
        listen.submit()
        if outcome == "raises":
            raise KeyError("own")

    job = await rig.run(body)
    assert (job.state, job.outcome) == (JobState.PENDING, OutcomeKind.SUSPENDED)
    (child,) = await rig.named("listen")
    assert (await rig.plane.queries.job(NAMESPACE, job.id)).after == []
    assert (await rig.plane.queries.tree(NAMESPACE, child.id)).nodes == []
    await rig.plane.steps.signal(NAMESPACE, child.id, SignalRequest(name="note"))
    job = await rig.finish(job.id)
    assert (job.state, job.error and job.error.type) == (
        ("failed", "KeyError") if outcome == "raises" else ("completed", None)
    )


@pytest.mark.parametrize("wait", ["result", "map", "final"])
@pytest.mark.parametrize("moment", ["before the wait is stored", "before the suspension", "afterwards"])
async def test_the_workflow_resumes_whenever_its_child_ends(rig, monkeypatch, wait, moment):
    waits = {
        "result": lambda: echo.submit(1).result(),
        "map": lambda: next(echo.map([1])),
        "final": lambda: echo.submit(1),
    }
    job_id, handle_call = await rig.start(waits[wait]), rig.handle_call

    async def end_child_first(call, kind, payload):
        if kind == WorkflowCall.SUSPEND and moment == "before the wait is stored":
            await rig.drain()
        return await handle_call(call, kind, payload)

    monkeypatch.setattr(rig, "handle_call", end_child_first)
    result = await rig.execute(await rig.claim())
    if moment == "before the suspension":
        await rig.drain()
    await rig.report(result)
    assert (value_of(await rig.finish(job_id)), calls) == (1, [1])


async def test_the_workflow_resumes_when_its_child_expires(rig):
    job_id = await rig.start(lambda: echo.options(expires=5).submit(1))
    await rig.step()
    rig.clock.advance(6)
    await rig.maintain()
    assert "expired" in (await rig.finish(job_id)).error.message


async def test_the_workflow_resumes_when_a_limit_drops_its_child(rig):
    await rig.plane.limits.set(NAMESPACE, "one", LimitRule(concurrency=1, when_over=WhenOver.DROP_NEWEST))
    values = await rig.result(lambda: list(map(str, echo.options(limits=["one"]).map([1, 2], return_exceptions=True))))
    assert values[0] == "1"
    assert "cancelled" in values[1]


@pytest.mark.parametrize(
    ("plane", "count"),
    [
        ("sqlite-memory", 3),
        pytest.param("sqlite-file", 100, marks=[pytest.mark.integration, pytest.mark.release]),
        pytest.param("cluster", 3, marks=pytest.mark.cluster),
    ],
    indirect=["plane"],
)
async def test_nested_workflows_share_one_slot_and_a_limit_of_one(rig, count):
    await rig.plane.limits.set(NAMESPACE, "one", LimitRule(concurrency=1))

    def level(depth, number):
        return echo.options(limits=["one"]).submit(number) if depth == 0 else flow.submit("level", depth - 1, number)

    bodies["level"] = level
    results = await rig.result(lambda: list(flow.map(["level"] * count, [2] * count, range(count))), limits=["one"])
    assert results == list(range(count))


async def test_a_map_beyond_the_quota_of_waiting_jobs_gives_up_its_slot(rig):
    await rig.plane.quotas.set(NAMESPACE, NAMESPACE, Quota(waiting=3))
    assert await rig.result(lambda: list(echo.map(range(8)))) == list(range(8))


@pytest.mark.integration
@pytest.mark.parametrize("style", ["map", "handles"])
async def test_a_replay_reads_its_children_in_pages_and_submits_nothing(rig, style):
    def body():
        if style == "map":
            return sum(echo.map(range(1000)))
        handles = [echo.submit(number) for number in range(60)]
        return sum(handle.result() for handle in handles[::-1])

    job_id = await rig.start(body)
    await rig.step()
    await rig.complete_children(b"1")
    rig.job_calls.clear()
    assert value_of(await rig.finish(job_id)) == (1000 if style == "map" else 60)
    assert rig.job_calls.total() <= 6
    assert WorkflowCall.SUBMIT not in rig.job_calls


async def test_large_arguments_and_results_travel_in_pages(rig):
    def body():
        sizes = [len(text) for text in echo.map([str(number) * 60_000 for number in range(9)])]
        return sizes, repeat.submit("ab", 300_000).result() == "ab" * 300_000, len(echo.submit("x" * 200_000).result())

    assert await rig.result(body) == [[60_000] * 9, True, 200_000]


async def test_each_child_has_its_own_encoding(rig):
    def body():
        day = next_day.submit(next_day.submit(dt.date(2030, 1, 1)))
        return day.result().day, echo.options(encoding="msgpack").submit(b"ab").result().hex()

    assert await rig.result(body) == [3, "6162"]


async def test_gather_and_as_completed_wait_once_and_keep_the_input_order(rig):
    def body():
        handles = [echo.options(priority=number - 5).submit(number) for number in range(4)]
        return [handle.result() for handle in blixard.as_completed(handles)], blixard.gather(*handles)

    job = await rig.run(body)
    assert (value_of(job), job.metadata.attempt, calls) == ([[0, 1, 2, 3]] * 2, 2, [3, 2, 1, 0])


async def test_steps_and_sleeps_mix_with_waits_and_a_signal_is_sent_once(rig):
    def body():
        job, child = blixard.current_job(), listen.submit()
        value = job.step("random", lambda: uuid.uuid4().hex)
        child.signal("note", value)
        job.sleep(5)
        return child.result() == echo.submit(value).result()

    job = await rig.run(body)
    rig.clock.advance(6)
    await rig.maintain()
    assert value_of(await rig.finish(job.id)) is True
    assert len(await rig.named("listen")) == 1
    assert await rig.count("job_signals") == 1


async def _gather(work):
    return await asyncio.gather(*work, return_exceptions=True)


async def _task_group(work):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(item) for item in work]
    return [task.result() for task in tasks]


@pytest.mark.parametrize("combine", [_gather, _task_group])
async def test_concurrent_tasks_may_call_in_any_order_and_cannot_swallow_the_suspension(rig, combine):
    shuffler = random.Random(7)

    async def branch(name):
        first = await (await echo.submit_async(name)).result_async()
        return await (await append.submit_async(first, "!")).result_async()

    async def body():
        values = await combine([branch(name) for name in shuffler.sample("abcd", 4)])
        count = blixard.current_job().step("count", lambda: sum(isinstance(value, str) for value in values))
        return count, sorted(values)

    assert await rig.result(body) == [4, ["a!", "b!", "c!", "d!"]]
    assert sorted(calls) == ["a", "a!", "b", "b!", "c", "c!", "d", "d!"]


async def test_a_random_argument_fails_the_workflow_and_shows_both_calls(rig):
    def body():
        try:
            return echo.submit(uuid.uuid4().hex).result()
        except blixard.BlixardError:
            return "caught"

    error = (await rig.run(body, retries=2)).error
    assert (error.type, len(calls)) == ("StepChanged", 1)
    line = r"at test_waiting.py:\d+"
    assert re.search(rf'called echo\("{calls[0]}"\) {line} .* now submits echo\("\w+"\) {line}', error.message)


async def test_a_random_argument_in_a_coroutine_submits_nothing_new(rig):
    async def body():
        return await (await echo.submit_async(uuid.uuid4().hex)).result_async()

    assert (await rig.run(body)).error.type == "StepChanged"
    assert await rig.states() == ["completed"]


async def test_a_rejected_call_is_rejected_again_instead_of_counting_as_new(rig):
    def body():
        with pytest.raises(blixard.errors.Forbidden):
            echo.options(allow_net=True).submit(1)
        return echo.submit(2).result()

    assert await rig.result(body) == 2
