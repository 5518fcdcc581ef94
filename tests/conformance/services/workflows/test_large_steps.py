"""A step's result may be as large as a job's. It travels in parts."""

import asyncio
from decimal import Decimal

import msgspec
import pytest

import blixard
from blixard.domain.rules.limits import MAX_RESULT_BYTES
from blixard.domain.step import WHOLE_RESULT_BYTES, StepDone
from blixard.errors import InvalidRequest
from tests.conformance.services.worker import ScriptedWorker, call, submit
from tests.conformance.services.workflows.conftest import cluster_in_release, make_old, value_of
from tests.conformance.services.workflows.jobs import calls

pytestmark = cluster_in_release
job = blixard.current_job


def make_text(letter, size=WHOLE_RESULT_BYTES):
    calls.append(letter)
    return letter * size


@pytest.mark.parametrize("workflow", [True, False])
async def test_concurrent_results_replay_with_their_types(rig, workflow):
    async def make(letter):
        return [make_text(letter), Decimal("1.5")]

    async def body():
        results = await asyncio.gather(*(job().step_async("make", make, letter) for letter in "aé"))
        job().sleep(1)
        return [[text == text[0] * WHOLE_RESULT_BYTES, text[0], repr(number)] for text, number in results]

    sleeping = await rig.run(body, workflow=workflow)
    assert value_of(await rig.advance(sleeping.id, 2)) == [[True, letter, "Decimal('1.5')"] for letter in "aé"]
    assert sorted(calls) == ["a", "é"]


async def test_the_limit_is_that_of_a_job(rig):
    def body():
        length = len(job().step("fits", make_text, "a", MAX_RESULT_BYTES - 2))
        job().sleep(1)
        job().step("too large", make_text, "b", length + 1)

    sleeping = await rig.run(body, workflow=False, retries=0)
    assert "MAX_STEP_BYTES" in (await rig.advance(sleeping.id, 2)).error.message
    assert calls == ["a", "b"]


async def test_a_result_is_loaded_only_when_the_replay_reaches_it(rig):
    def body():
        loaded = rig.job_calls["read_step_part"], job().step("small", str), rig.job_calls["read_step_part"]
        job().step("large", make_text, "a")
        job().sleep(1)
        return loaded[0], loaded[2], rig.job_calls["read_step_part"]

    sleeping = await rig.run(body, workflow=False)
    assert value_of(await rig.advance(sleeping.id, 2)) == [0, 0, 2]


async def test_a_job_of_an_earlier_release_keeps_its_limit(rig):
    job_id = await rig.start(lambda: job().step("large", make_text, "a"), workflow=False, retries=0)
    await make_old(rig)
    assert "stored before release 0.10" in (await rig.finish(job_id)).error.message


async def test_a_report_without_its_parts_is_refused(plane):
    worker = ScriptedWorker(plane)
    await worker.register()
    await submit(plane)
    report = StepDone(0, "large", 1, msgspec.Raw(b"null"), is_in_parts=True)
    with pytest.raises(InvalidRequest, match="parts"):
        await call(plane, worker, await worker.claim_one(), "step_done", report)
