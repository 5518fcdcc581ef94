"""What a bulk operation skips, and what it warns of. ``counterparts/test_bulk_matrix.py`` has Celery's tasks."""

import pytest

from blixard.core.services.views import to_datetime
from blixard.errors import InvalidRequest
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.limits import FunctionName
from tests.conformance.services.worker import NAMESPACE, submit
from tests.conformance.services.workflows.jobs import broken, echo
from tests.support.bulk import run_bulk

CANCELLED = {"states": ("cancelled",)}
REPLACING = {"key": "k", "policy": "replace"}


async def test_undo_skips_replaced_jobs(plane):
    ids = [(await submit(plane, unique=REPLACING))[0] for _ in range(5)]
    assert (await run_bulk(plane, "cancel")).changed == 1
    planned = await run_bulk(plane, "retry", CANCELLED, dry_run=True)
    assert (planned.matched, set(planned.skipped_ids)) == ({"cancelled": 1}, set(ids[:4]))
    done = await run_bulk(plane, "retry", CANCELLED)
    assert (done.changed, done.skipped) == (1, {"replaced": 4})
    await plane.commands.cancel_job(NAMESPACE, ids[4])
    named = await run_bulk(plane, "retry", CANCELLED, error_type="Replaced")
    assert (named.changed, named.skipped) == (1, {"unique_key": 3})


@pytest.mark.parametrize("page", [1, 1000])
async def test_a_dependent_does_not_revive_a_replaced_job(rig, monkeypatch, page):
    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", page)
    plane = rig.plane
    await submit(plane, id="old", unique=REPLACING)
    await submit(plane, id="next", after=[{"job": "old"}])
    await submit(plane, after=[{"job": "next"}])
    await submit(plane, id="new", unique=REPLACING)
    await rig.maintain()
    done = await run_bulk(plane, "retry", CANCELLED)
    assert (done.matched, done.changed, done.skipped) == ({"cancelled": 2}, 0, {"replaced": 1, "dependency": 2})
    assert (await plane.new_code.retry(NAMESPACE, "next", NewCodeRequest(skip_replaced=True))).jobs == []
    await plane.commands.cancel_job(NAMESPACE, "new")
    assert len((await plane.new_code.retry(NAMESPACE, "next", NewCodeRequest())).jobs) == 3


async def test_skipped_children_name_their_workflow(rig):
    broken.add(1)
    job = await rig.run(lambda: echo.submit(1).result())
    done = await run_bulk(rig.plane, "retry", {"name": "flow.echo"})
    assert (done.changed, done.skipped) == (0, {"workflow_child": 1})
    assert done.warnings[0].endswith(f"blixard retry --name {job.spec.name} --state failed")
    done = await run_bulk(rig.plane, "retry")
    assert (done.changed, done.warnings) == (1, [])


async def test_cancel_counts_cleanup_jobs(rig):
    await rig.run(lambda: echo.options(cleanup=True, delay=60).submit(1).result())
    done = await run_bulk(rig.plane, "cancel", {"name": "flow.echo"})
    assert (done.changed, done.skipped) == (0, {"cleanup": 1})


async def test_spread_warns_of_pauses(plane):
    await submit(plane)
    await run_bulk(plane, "cancel")
    assert (await run_bulk(plane, "retry", CANCELLED, spread=12, dry_run=True)).warnings == []
    await plane.function_pauses.pause(NAMESPACE, FunctionName(name="noop"))
    await plane.limits.pause(NAMESPACE, "default")
    assert (await run_bulk(plane, "retry", CANCELLED, dry_run=True)).warnings == []
    done = await run_bulk(plane, "retry", CANCELLED, spread=12)
    assert [text.partition(" is paused")[0] for text in done.warnings] == ["queue 'default'", "function 'noop'"]


async def test_pipelines_are_spread(plane, clock):
    ids = await submit(plane, 10)
    await run_bulk(plane, "cancel")
    with pytest.raises(InvalidRequest, match="spread"):
        await plane.new_code.retry(NAMESPACE, ids[0], NewCodeRequest(spread=-1))
    for job_id in ids:
        await plane.new_code.retry(NAMESPACE, job_id, NewCodeRequest(spread=300))
    delays = [job.run_at - to_datetime(clock.now()) for job in await plane.queries.find(NAMESPACE, ids)]
    assert {delay.total_seconds() // 60 for delay in delays} == set(range(5))


async def test_problem_zero_selects_no_ungrouped_failures(rig):
    await rig.run(lambda: 1 / 0)
    assert (await run_bulk(rig.plane, "retry", {"problem": 0})).changed == 0
