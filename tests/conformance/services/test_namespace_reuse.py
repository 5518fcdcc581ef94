"""A namespace that is removed and created again starts afresh."""

import pytest

from blixard.core.services.dispatch.placement import RELOAD_SECONDS
from blixard.core.storage.database import Statement
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Share
from blixard.domain.requirements import JobRequirements
from blixard.protocol.jobs import SubmitRequest
from tests.conformance.services.worker import NAMESPACE, make_spec


@pytest.mark.parametrize("by_other_node", [False, True])
async def test_same_job_is_due_again(plane, clock, monkeypatch, by_other_node):
    if by_other_node:
        monkeypatch.setattr(plane.namespaces, "_invalidate", lambda: None)
    request = SubmitRequest(spec=make_spec(requirements=JobRequirements(), share=Share("a")), jobs=[NewJob()])
    await plane.namespaces.add(NAMESPACE, "team")
    await plane.submissions.submit("team", request)
    await plane.database.write(Statement("serve", "UPDATE shares SET served = 1000"), {})
    while not (await plane.namespaces.remove(NAMESPACE, "team", cancel=True)).done:
        pass
    clock.advance(RELOAD_SECONDS)
    await plane.namespaces.add(NAMESPACE, "team")
    reply = await plane.submissions.submit("team", request)
    assert (await plane.queries.job("team", reply.ids[0])).state == "pending"
    assert len(await plane._core.placement.list_due_lanes()) == 1
    assert not await plane.database.read(Statement("served", "SELECT 1 FROM shares WHERE served > 0"))


async def test_removal_keeps_the_events_of_another_namespace(plane):
    request = SubmitRequest(spec=make_spec(requirements=JobRequirements()), jobs=[NewJob()])
    for name in ("other", "team"):
        await plane.namespaces.add(NAMESPACE, name)
        await plane.submissions.submit(name, request)
    while not (await plane.namespaces.remove(NAMESPACE, "team", cancel=True)).done:
        pass
    assert await plane.database.read(Statement("events", "SELECT 1 FROM events WHERE namespace = 'other'"))
