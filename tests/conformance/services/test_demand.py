"""A queue's demand is what workers with unlimited slots would be running."""

import pytest

from blixard.core.services.dispatch import demand as module
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.quota import Quota
from tests.conformance.services.worker import NAMESPACE, make_spec, submit


async def demand(plane, queue="default"):
    return (await plane.demand.get(NAMESPACE, queue=queue)).demand


async def test_counts_running_and_due_jobs(plane, worker):
    await submit(plane, 3)
    await submit(plane, 4, delay=60)
    await submit(plane, 5, submitter="embedded")
    (claimed,) = await worker.claim(want=1)
    await submit(plane, 2, spec=make_spec(queue="mail"))
    assert await plane.demand.by_queue(NAMESPACE) == {"default": 3, "mail": 2}
    assert await plane.demand.by_queue("other") == {}
    assert await demand(plane, "unknown") == 0
    await plane.limits.pause(NAMESPACE, "default")
    assert await demand(plane) == 1
    await worker.finish(claimed.ref)
    assert await demand(plane) == 0


@pytest.mark.parametrize(
    ("per_key", "per_queue", "quota", "expected"),
    [
        (LimitRule(concurrency=2), None, None, 4),
        (LimitRule(concurrency=2), LimitRule(concurrency=3), None, 3),
        (LimitRule(rate="1/h", burst=3), None, None, 6),
        (LimitRule(concurrency=4), LimitRule(rate="1/h", burst=5), None, 5),
        (LimitRule(concurrency=4), None, Quota(running=7), 7),
        (LimitRule(concurrency=4), None, Quota(cpus=2.5), 2),
    ],
)
async def test_matches_claims_under_limits(plane, worker, per_key, per_queue, quota, expected):
    await plane.limits.set(NAMESPACE, "api", per_key)
    if per_queue:
        await plane.limits.set_queue(NAMESPACE, "default", per_queue)
    if quota:
        await plane.quotas.set(NAMESPACE, NAMESPACE, quota)
    for key in "ab":
        await submit(plane, 5, spec=make_spec(limits=(Limit("api", key),)))
    for _ in range(expected):
        assert await demand(plane) == expected
        assert await worker.claim(want=1)
    assert await worker.claim(want=1) == []
    assert await demand(plane) == expected


async def test_count_is_bounded(plane, monkeypatch):
    monkeypatch.setattr(module, "MAX_COUNTED", 2)
    await submit(plane, 3)
    assert await demand(plane) == 2
