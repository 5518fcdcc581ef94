"""Triggers on every store: a message starts one job, also when it comes several times at once."""

from __future__ import annotations

import asyncio
import hmac

import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.storage.database import Statement
from blixard.core.storage.sealing import KeySource
from blixard.domain.delivery import DeliverySource
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.rules.limits import MAX_DELIVERIES
from blixard.domain.trigger import Trigger
from blixard.errors import Conflict, Unauthenticated
from blixard.protocol.jobs import JobFilter
from blixard.protocol.system import RemoveJobsRequest
from blixard.protocol.triggers import PutTriggerRequest, RotateTriggerRequest, TriggerView
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, make_spec
from tests.support.triggers import SECRET, deliver

DAY = 24 * 3600.0


async def put(plane: ControlPlane, name: str = "paid", **changes: object) -> TriggerView:
    trigger = Trigger(source=DeliverySource.STANDARD, spec=make_spec(), **changes)
    return (await plane.triggers.put(NAMESPACE, name, PutTriggerRequest(trigger=trigger, secret=SECRET))).trigger


async def count_jobs(plane: ControlPlane) -> int:
    return len((await plane.queries.jobs(NAMESPACE, JobFilter(), limit=1000)).jobs)


async def test_a_message_that_comes_several_times_at_once_starts_one_job(plane: ControlPlane) -> None:
    trigger = await put(plane)
    replies = await asyncio.gather(*(deliver(plane, trigger.id, f"msg_{n % 3}") for n in range(12)))
    assert len({reply.job for reply in replies}) == await count_jobs(plane) == 3
    assert sum(not reply.duplicate for reply in replies) == 3
    view = await plane.triggers.show(NAMESPACE, "paid")
    assert (view.received, view.started) == (3, 3)


async def test_a_new_secret_holds_at_once_when_the_key_of_the_old_one_is_lost(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    trigger = await put(plane)
    monkeypatch.setattr(plane.triggers, "_keys", KeySource(None))  # as after a restore without the key file
    with pytest.raises(Unauthenticated):
        await deliver(plane, trigger.id, "msg_1")
    await plane.triggers.rotate(NAMESPACE, "paid", RotateTriggerRequest(secret=SECRET))
    assert (await deliver(plane, trigger.id, "msg_1")).job is not None


async def test_a_message_is_remembered_for_90_days_also_after_its_job_is_gone(
    plane: ControlPlane, clock: FakeClock
) -> None:
    trigger = await put(plane)
    first = await deliver(plane, trigger.id, "msg_1")
    assert first.job is not None
    await plane.commands.cancel_job(NAMESPACE, first.job)
    assert (await plane.removal.remove(NAMESPACE, RemoveJobsRequest(ids=[first.job]))).removed == [first.job]
    clock.advance(89 * DAY)
    await deliver(plane, trigger.id, "msg_2")
    again = await deliver(plane, trigger.id, "msg_1")
    assert (again.job, again.duplicate, again.state) == (first.job, True, None)
    assert [each.id for each in await plane.triggers.deliveries(NAMESPACE, "paid")] == ["msg_2", "msg_1"]
    clock.advance(2 * DAY)
    await deliver(plane, trigger.id, "msg_3")
    assert [each.id for each in await plane.triggers.deliveries(NAMESPACE, "paid")] == ["msg_3", "msg_2"]


async def test_what_is_remembered_of_messages_is_bounded(plane: ControlPlane) -> None:
    trigger = await put(plane, events=("paid",))
    for number in range(103):
        await deliver(plane, trigger.id, f"other_{number}", b'{"type":"other"}')
    count = Statement("count", "SELECT count(*) FROM trigger_deliveries")
    assert (await plane.database.read(count))[0][0] == 100

    trigger = await put(plane, "often")
    await deliver(plane, trigger.id, "msg_1")
    skip = Statement("skip", f"UPDATE triggers SET received = received + {MAX_DELIVERIES - 2} RETURNING id")
    await plane.database.write(skip)
    for message, known in (("msg_2", True), ("msg_3", False)):
        await deliver(plane, trigger.id, message)
        names = [each.id for each in await plane.triggers.deliveries(NAMESPACE, "often")]
        assert ("msg_1" in names) is known


async def test_a_removed_trigger_takes_no_message_and_leaves_nothing_but_its_jobs(plane: ControlPlane) -> None:
    trigger = await put(plane)
    await deliver(plane, trigger.id, "msg_1")
    await plane.triggers.remove(NAMESPACE, "paid")
    with pytest.raises(Unauthenticated):
        await deliver(plane, trigger.id, "msg_2")
    assert await count_jobs(plane) == 1
    assert (await put(plane)).id != trigger.id
    assert await plane.triggers.deliveries(NAMESPACE, "paid") == []


async def test_a_body_from_github_starts_one_job_while_it_is_remembered(plane, clock):
    request = PutTriggerRequest(trigger=Trigger(source=DeliverySource.GITHUB, spec=make_spec()), secret=SECRET)
    trigger = (await plane.triggers.put(NAMESPACE, "deploy", request)).trigger

    async def push(delivery, body):
        signature = hmac.new(SECRET.encode(), body, "sha256").hexdigest()
        headers = {"x-github-delivery": delivery, "x-hub-signature-256": f"sha256={signature}"}
        return (await plane.triggers.deliver(trigger.id, headers, body)).job

    async def remembered():
        rows = await plane.database.read(Statement("list", "SELECT delivery FROM trigger_bodies ORDER BY number"))
        return [row[0] for row in rows]

    outcomes = await asyncio.gather(*(push(f"a{n}", b"1") for n in range(6)), return_exceptions=True)
    assert all(isinstance(outcome, str | Conflict) for outcome in outcomes)
    assert len({outcome for outcome in outcomes if isinstance(outcome, str)}) == await count_jobs(plane) == 1
    clock.advance(89 * DAY)
    await push("b", b"2")
    assert len(await remembered()) == 2
    clock.advance(2 * DAY)
    await push("c", b"3")
    assert await remembered() == ["b", "c"]
    skip = f"UPDATE trigger_bodies SET number = number + {MAX_DELIVERIES - 2} WHERE delivery = 'c' RETURNING number"
    await plane.database.write(Statement("skip", skip))
    await push("d", b"4")
    assert await remembered() == ["c", "d"]
    await plane.triggers.remove(NAMESPACE, "deploy")
    assert await remembered() == []


async def test_messages_start_jobs_without_a_removed_limit(plane):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    trigger = Trigger(source=DeliverySource.STANDARD, spec=make_spec(limits=(Limit("api"),)))
    stored = await plane.triggers.put(NAMESPACE, "paid", PutTriggerRequest(trigger=trigger, secret=SECRET))
    await plane.limits.remove(NAMESPACE, "api")
    assert (await deliver(plane, stored.trigger.id, "msg_1")).job is not None
