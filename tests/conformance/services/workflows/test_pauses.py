"""A pause holds its function under the names that Blixard derives, and lists the function's other names."""

import pytest

import blixard
from blixard.core.storage.repositories.apps import function_pauses
from blixard.domain.job_limits import LimitRule
from blixard.domain.payload import FunctionPayload
from blixard.domain.schedule import Schedule, Timing
from blixard.protocol.limits import FunctionName
from blixard.protocol.schedules import PutScheduleRequest
from tests.conformance.services.worker import NAMESPACE, make_spec, submit
from tests.conformance.services.workflows import jobs
from tests.conformance.services.workflows.jobs import calls, echo

CHARGE = FunctionName(name="billing.charge")


def make_echo(name, function=f"{jobs.__name__}:echo"):
    return make_spec(name, payload=FunctionPayload(function=function))


async def pause_charge(plane):
    await submit(plane, spec=make_echo(CHARGE.name), delay=3600)
    return await plane.function_pauses.pause(NAMESPACE, CHARGE)


@pytest.mark.parametrize(("parent", "derived"), [("shop.order", "shop.echo"), ("nightly", "echo")])
async def test_children_wait_under_a_derived_name(rig, parent, derived):
    def body():
        return blixard.current_job().submit(echo, 1)

    await rig.start(body, name=parent, workflow=False)
    await rig.step()
    assert (await pause_charge(rig.plane)).also_held == (derived,)
    child = await rig.result(body, name=parent, workflow=False)
    assert (calls, (await rig.job(child)).spec.name) == ([], derived)
    why = await rig.plane.queries.why(NAMESPACE, child)
    assert why.reasons[0].unblock == "`blixard function resume billing.charge`"
    await rig.plane.function_pauses.resume(NAMESPACE, CHARGE)
    await rig.drain()
    assert calls == [1, 1]


async def test_chosen_names_are_listed_but_not_held(rig):
    plane = rig.plane
    schedule = Schedule(spec=make_echo("yearly"), timing=Timing(cron="0 0 1 1 *"))
    await plane.schedules.put(NAMESPACE, "s", PutScheduleRequest(schedule=schedule))
    assert (await pause_charge(plane)).not_held == ("yearly",)
    for name in ("jobs.py:echo", "urgent"):
        await submit(plane, spec=make_echo(name), arguments=[[name], {}])
    await rig.run(lambda: echo.submit("child").result())
    assert calls == ["urgent", "child"]
    await plane.function_pauses.pause(NAMESPACE, FunctionName(name="yearly"))
    view, _ = await plane.function_pauses.paused(NAMESPACE)
    assert (view.also_held, view.not_held) == (("jobs.py:echo",), ("flow.echo", "urgent"))


async def test_a_job_waits_for_all_of_its_pauses(plane, worker):
    await pause_charge(plane)
    own = FunctionName(name="jobs.py:echo")
    await submit(plane, spec=make_echo(own.name))
    await plane.function_pauses.pause(NAMESPACE, own)
    await plane.function_pauses.resume(NAMESPACE, CHARGE)
    assert await worker.claim() == []
    await plane.function_pauses.resume(NAMESPACE, own)
    await worker.claim_one()


async def test_a_prefetched_job_is_recalled_under_a_derived_name(plane, worker):
    await submit(plane, spec=make_echo("jobs.py:echo"))
    ref = await worker.claim_one()
    await pause_charge(plane)
    assert (await worker.sync(heeds_recalls=True)).recalled == [ref]


async def test_the_search_for_names_is_bounded(plane, monkeypatch):
    monkeypatch.setattr(function_pauses, "MAX_SEARCHED_NAMES", 3)
    monkeypatch.setattr(function_pauses, "MAX_FUNCTIONS_PER_PAUSE", 1)
    for spec in (make_echo(CHARGE.name, "z:z"), make_echo("c", "z:z"), make_echo("d"), make_echo("e")):
        await submit(plane, spec=spec)
    assert (await pause_charge(plane)).not_held == ("d",)


async def test_why_names_the_pause_behind_a_limit(rig):
    await pause_charge(rig.plane)
    await rig.plane.limits.set_queue(NAMESPACE, "default", LimitRule(concurrency=1))
    await rig.run(lambda: echo.options(name=CHARGE.name).submit(1).result())
    (other,) = await submit(rig.plane)
    limit, pause = (await rig.plane.queries.why(NAMESPACE, other)).reasons[:2]
    assert (limit.code, pause.unblock) == ("limit_concurrency", "`blixard function resume billing.charge`")
