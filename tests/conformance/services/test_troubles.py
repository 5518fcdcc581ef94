"""What needs a look, on every store: no page may say that all is well above thousands of failures."""

from __future__ import annotations

from blixard.core.services.control_plane import ControlPlane
from blixard.core.storage.repositories.webhooks import StoredWebhook
from blixard.domain.retry import RetryPolicy
from blixard.domain.schedule import Schedule, Timing
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.history import HistoryRange
from blixard.protocol.jobs import JobFilter
from blixard.protocol.schedules import PutScheduleRequest, RunScheduleRequest
from blixard.protocol.webhooks import AddWebhookRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit

ONCE = RetryPolicy(retries=0)


async def codes(plane: ControlPlane) -> list[str]:
    await plane.maintenance.update_history()
    return [trouble.code for trouble in await plane.alerts.find(NAMESPACE)]


async def end(plane: ControlPlane, worker: ScriptedWorker, count: int, *, good: bool, name: str = "noop") -> None:
    await submit(plane, count, spec=make_spec(name, retry=ONCE))
    for claimed in await worker.claim(count):
        await worker.finish(claimed.ref, None if good else failed())


async def test_many_failures_are_a_trouble_until_they_are_retried_or_an_hour_has_passed(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await end(plane, worker, 4, good=False, name="resize")
    assert await codes(plane) == []
    await end(plane, worker, 2, good=False)
    await end(plane, worker, 4, good=True)
    await plane.maintenance.update_history()
    (trouble,) = await plane.alerts.find(NAMESPACE)
    assert trouble.text == "6 of 10 jobs that finished in the last hour failed, most of them 'resize' with ValueError"
    clock.advance(3700)
    assert await codes(plane) == []
    await end(plane, worker, 5, good=False)
    assert await codes(plane) == ["jobs_fail"]
    await plane.bulk.step(NAMESPACE, BulkRequest(action=BulkAction.RETRY, where=JobFilter(name="noop")))
    assert await codes(plane) == []


async def test_few_failures_among_many_jobs_are_none(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await end(plane, worker, 5, good=False)
    assert await codes(plane) == ["jobs_fail"]
    await end(plane, worker, 46, good=True)
    assert await codes(plane) == []


async def test_an_alert_counts_only_the_function_that_it_names(plane, worker):
    await end(plane, worker, 4, good=False, name="flow")
    await end(plane, worker, 2, good=False, name="other")
    await end(plane, worker, 60, good=True)
    assert await codes(plane) == ["jobs_fail"]
    (alert,) = await plane.alerts.find(NAMESPACE)
    assert alert.text == "4 jobs like 'flow' failed in the last hour, as did jobs of 1 other function"
    assert await plane.history.count_failures(NAMESPACE, HistoryRange.HOUR) == {"flow": 4, "other": 2}


async def test_a_large_map_hides_no_failures(plane, worker):
    await end(plane, worker, 6, good=False, name="flow")
    await end(plane, worker, 60, good=True)
    assert await codes(plane) == ["jobs_fail"]
    assert (await plane.alerts.find(NAMESPACE))[0].text == "6 jobs like 'flow' failed in the last hour"
    await plane.bulk.step(NAMESPACE, BulkRequest(action=BulkAction.RETRY, where=JobFilter(name="flow")))
    assert await codes(plane) == []


async def test_a_schedule_that_fails_again_and_again_is_a_trouble(plane: ControlPlane, worker: ScriptedWorker) -> None:
    schedule = Schedule(spec=make_spec("report", retry=ONCE), timing=Timing(cron="0 3 * * *"))

    async def run(name: str, *, good: bool = False) -> None:
        await plane.schedules.run(NAMESPACE, name, RunScheduleRequest())
        await worker.finish(await worker.claim_one(), None if good else failed())

    await plane.schedules.put(NAMESPACE, "nightly", PutScheduleRequest(schedule=schedule))
    await run("nightly")
    assert await codes(plane) == []
    await run("nightly")
    (trouble,) = await plane.alerts.find(NAMESPACE)
    assert trouble.text == "The last 2 jobs of schedule 'nightly' failed"
    await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())  # it waits, and mends nothing
    assert await codes(plane) == ["schedule_fails"]
    await worker.finish(await worker.claim_one())
    assert await codes(plane) == []
    await run("nightly")
    await run("nightly")
    await plane.schedules.pause(NAMESPACE, "nightly")
    assert "schedule_fails" not in await codes(plane)


async def test_a_webhook_that_reaches_nobody_is_a_trouble(plane: ControlPlane, clock: FakeClock) -> None:
    async def state_of(*, is_dead: bool) -> StoredWebhook:
        found = await plane.alerts._repositories.webhooks.find(NAMESPACE, "alarm")
        assert found is not None
        await plane.alerts._repositories.webhooks.record_failure(
            found, found.cursor, next_at=0, problem="500", is_dead=is_dead, now=clock.now()
        )
        return found

    await plane.webhooks.add(NAMESPACE, AddWebhookRequest(name="alarm", url="https://example.com/"))
    for _ in range(2):
        await state_of(is_dead=False)
    assert await codes(plane) == []
    await state_of(is_dead=False)
    (trouble,) = await plane.alerts.find(NAMESPACE)
    assert trouble.text == "Webhook 'alarm' cannot reach its receiver: 3 attempts failed"
    await state_of(is_dead=True)
    (trouble,) = await plane.alerts.find(NAMESPACE)
    assert trouble.text == "Webhook 'alarm' was disabled because its messages could not be delivered"
    await plane.webhooks.resume(NAMESPACE, "alarm")
    assert await codes(plane) == []


async def test_a_webhook_for_a_job_that_is_a_schedule_is_a_trouble(plane: ControlPlane) -> None:
    await plane.webhooks.add(NAMESPACE, AddWebhookRequest(name="alarm", url="https://example.com/", job_name="nightly"))
    assert await codes(plane) == []
    schedule = Schedule(spec=make_spec("report"), timing=Timing(cron="0 3 * * *"))
    await plane.schedules.put(NAMESPACE, "nightly", PutScheduleRequest(schedule=schedule))
    (trouble,) = await plane.alerts.find(NAMESPACE)
    assert "--schedule nightly" in trouble.unblock
    await submit(plane, spec=make_spec("nightly"))
    assert "webhook_hears_nothing" not in await codes(plane)
