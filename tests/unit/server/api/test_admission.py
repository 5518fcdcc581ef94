"""Excess submissions wait for their turn, and workers' requests do not."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from blixard.protocol.jobs import SubmitRequest
from blixard.server.api import admission
from tests.support.live_api import live_api
from tests.unit.server.api.harness import SPEC
from tests.waiting import until_async


@pytest.fixture
async def slow(tmp_path, monkeypatch):
    """A server with capacity for two small submissions, whose store holds them until ``go`` is set."""
    monkeypatch.setattr(admission, "CAPACITY", 2)
    monkeypatch.setattr(admission, "RESERVE", 0)
    monkeypatch.setattr(admission, "MAX_HOLD_SECONDS", 1000)
    async with live_api(tmp_path) as live:
        go = asyncio.Event()
        entered = []
        store = live.api.plane.submissions.submit

        async def hold(namespace, request, **options):
            entered.append(len(request.jobs))
            await go.wait()
            return await store(namespace, request, **options)

        async def post(jobs=1, **fields):
            known = len(entered) + len(queue)
            task = asyncio.create_task(live.client.post("/jobs", json={"spec": SPEC | fields, "jobs": [{}] * jobs}))
            await until_async(lambda: len(entered) + len(queue) > known)
            return task

        queue = live.api.context.admission
        monkeypatch.setattr(live.api.plane.submissions, "submit", hold)
        yield SimpleNamespace(live=live, go=go, entered=entered, queue=queue, post=post)
        go.set()


async def test_submissions_queue_in_order_and_renewals_pass(slow):
    posts = [await slow.post(jobs) for jobs in (1, 100, 2)]
    assert slow.entered == [1], "the batch needs the whole capacity, and nothing overtakes it"
    session = await slow.live.api.register()
    renewal = {"session": session, "number": 1, "only_renews": True}
    assert (await slow.live.client.post(f"/workers/{session}/sync", json=renewal)).status_code == 200
    slow.go.set()
    assert [response.status_code for response in await asyncio.gather(*posts)] == [201] * 3
    assert slow.entered == [1, 100, 2]


def test_dependencies_weigh_like_jobs():
    def weigh(jobs):
        return admission.weigh_submission(msgspec.convert({"spec": SPEC, "jobs": jobs}, SubmitRequest), 0)

    assert weigh([{"after": [{"job": "parent"}] * 99}]) == weigh([{}] * 100) > 1


async def test_a_client_that_leaves_gives_up_its_place(slow):
    first, abandoned, last = [await slow.post(jobs) for jobs in (1, 100, 2)]
    abandoned.cancel()
    await until_async(lambda: slow.entered == [1, 2])
    slow.go.set()
    await asyncio.gather(first, last)
    assert len(slow.queue) == 0


async def test_a_stuck_submission_does_not_block_the_others(slow, monkeypatch):
    monkeypatch.setattr(admission, "MAX_HOLD_SECONDS", 0.01)
    posts = [await slow.post(100), await slow.post(100)]
    await until_async(lambda: len(slow.entered) == 2)
    slow.go.set()
    await asyncio.gather(*posts)
    assert slow.queue._free == 2


async def test_a_single_job_passes_waiting_batches(slow, monkeypatch):
    monkeypatch.setattr(admission, "RESERVE", 1)
    posts = [await slow.post(jobs) for jobs in (100, 101, 1)]
    assert slow.entered == [100, 1]
    slow.go.set()
    await asyncio.gather(*posts)


async def test_queues_take_turns(slow):
    posts = [await slow.post(jobs) for jobs in (100, 101, 102, 103)]
    posts.append(await slow.post(50, queue="other"))
    slow.go.set()
    await asyncio.gather(*posts)
    assert slow.entered == [100, 101, 50, 102, 103]


async def test_a_flood_of_single_jobs_starves_neither_a_batch_nor_another_flow():
    queue = admission.AdmissionQueue()
    flood = [queue.join(1, "flood") for _ in range(1000)]
    batch = queue.join(admission.CAPACITY, "batch")
    assert queue.join(1, "light").admitted.is_set()
    for ticket in flood[: admission.CAPACITY + admission.RESERVE]:
        queue.leave(ticket)
    assert batch.admitted.is_set()
    assert not flood[-1].admitted.is_set()


async def test_admission_stays_within_its_capacity_and_leaks_none():
    draw = random.Random(1)
    queue = admission.AdmissionQueue()
    tickets = []
    for step in range(1500):
        if step < 700 and draw.random() < 0.6:
            tickets.append(queue.join(draw.choice((1, 1, 1, 9, 128)), draw.randrange(9)))
        elif tickets:
            queue.leave(tickets.pop(draw.randrange(len(tickets))))
        used = sum(ticket.weight for ticket in tickets if ticket.admitted.is_set())
        assert bool(tickets) <= used <= admission.CAPACITY + admission.RESERVE
    assert (queue._free, queue._lines, dict(queue._reserved)) == (admission.CAPACITY, {}, {})
