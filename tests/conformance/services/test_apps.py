"""The workers and outboxes of installed apps, and their alerts."""

import msgspec
import pytest

from blixard.core.services import apps
from blixard.core.services.views import to_datetime
from blixard.domain.worker import APP_LABEL, Registration
from blixard.errors import InvalidRequest
from blixard.protocol.jobs.apps import OutboxReport
from blixard.protocol.jobs.functions import DeployRequest
from tests.conformance.services.worker import NAMESPACE, submit


async def report(plane, app="shop", **fields):
    await plane.apps.report(NAMESPACE, OutboxReport(app=app, name="default", **fields))


async def alerts(plane):
    return "\n".join(f"{alert.code}: {alert.text}" for alert in await plane.alerts.find(NAMESPACE))


async def test_outbox_alerts(plane, worker, clock):
    await report(plane, waiting=2, oldest_at=to_datetime(clock.now()))
    assert "has no relay" in await alerts(plane)
    offer = msgspec.structs.replace(worker.offer, labels={APP_LABEL: "shop"})
    await plane.workers.register(NAMESPACE, Registration(name="web-1", offer=offer))
    (app,) = await plane.apps.apps(NAMESPACE)
    assert (app.name, app.workers, app.outboxes[0].waiting) == ("shop", ["web-1"], 2)
    assert await alerts(plane) == ""
    clock.advance(apps.MAX_WAIT_SECONDS + 1)
    assert "2 waiting rows" in await alerts(plane)
    await report(plane, error="the database is down")
    assert "the database is down" in await alerts(plane)
    await report(plane, rejected=1)
    assert await alerts(plane) == "outbox_rejected: The outbox 'default' of the app 'shop' has 1 rejected row"
    clock.advance(apps.STALE_SECONDS + 1)
    assert "has no relay" in await alerts(plane)


async def test_reports_are_bounded(plane, clock, monkeypatch):
    async def names():
        return [app.name for app in await plane.apps.apps(NAMESPACE)]

    monkeypatch.setattr(apps, "MAX_OUTBOXES", 2)
    for name in "abc":
        clock.advance(1)
        await report(plane, name)
    assert await names() == ["b", "c"]
    await plane.functions.deploy(NAMESPACE, "b", DeployRequest(functions=[]))
    assert await names() == ["c"]
    clock.advance(apps.RETENTION_SECONDS + 1)
    assert await names() == []
    with pytest.raises(InvalidRequest):
        await report(plane, "x" * 5000)


async def test_task_jobs(plane, monkeypatch):
    for job_id in ("task", "task:1", "task:2", "task2"):
        await submit(plane, id=job_id)
    assert {job.id for job in await plane.apps.task_jobs(NAMESPACE, task="task")} == {"task", "task:1", "task:2"}
    assert await plane.apps.task_jobs("other", task="task") == []
    monkeypatch.setattr(apps, "MAX_BATCH_JOBS", 2)
    assert len(await plane.apps.task_jobs(NAMESPACE, task="task")) == 2
