"""Jobs without a server pass to whoever waits for them, with all that they wait for, and no others do."""

from __future__ import annotations

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.dispatch import adoption
from blixard.domain.dependency import Dependency, On
from blixard.domain.job import NewJob
from blixard.domain.rules.batch import batch_identity
from blixard.domain.state_machine import JobState
from blixard.protocol.jobs import OpenBatchRequest, SubmitRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, make_spec, submit
from tests.support.services import bear

ME = "submitter_me"


async def worker_of(plane: ControlPlane, submitter: str | None) -> ScriptedWorker:
    worker = ScriptedWorker(plane, f"session_{submitter}", msgspec.structs.replace(OFFER, submitter=submitter))
    await worker.register()
    return worker


async def claimed_by(worker: ScriptedWorker) -> list[str]:
    return sorted(claim.ref.job_id for claim in await worker.claim(want=100))


async def submit_batch(plane: ControlPlane, total: int, *, submitter: str, **job: object) -> str:
    inputs = [b"%d" % number for number in range(total)]
    request = OpenBatchRequest(name="batch", identity=batch_identity(NAMESPACE, "", inputs), total=total)
    batch = await plane.batches.open_batch(NAMESPACE, request)
    jobs = [msgspec.convert(job, NewJob) for _ in inputs]
    parts = SubmitRequest(spec=make_spec(), jobs=jobs, batch=batch.id, first_index=0)
    await plane.submissions.submit(NAMESPACE, parts, submitter=submitter)
    return batch.id


async def test_a_job_comes_with_all_that_it_waits_for_and_nothing_else(plane: ControlPlane) -> None:
    (first, other) = await submit(plane, 2, submitter="one")
    (second,) = await submit(plane, submitter="two", after=[Dependency(job=first)])
    batch = await submit_batch(plane, 3, submitter="three", after=[Dependency(job=second, on=On.ENDED)])
    (last,) = await submit(plane, submitter="", after=[Dependency(job=batch)])
    mine = await worker_of(plane, ME)
    assert await claimed_by(mine) == []
    assert await plane.adoption.adopt(NAMESPACE, [last], ME) == 6
    assert await plane.adoption.adopt(NAMESPACE, [last], ME) == 0
    for expected in ([first], [second], [f"{batch}.{index:08d}" for index in range(3)], [last]):
        claims = await mine.claim(want=100)
        assert sorted(claim.ref.job_id for claim in claims) == expected
        for claim in claims:
            await mine.finish(claim.ref)
    assert (await plane.queries.job(NAMESPACE, other)).state is JobState.PENDING
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.COMPLETED: 6, JobState.PENDING: 1}


async def test_a_job_comes_with_its_children(plane: ControlPlane) -> None:
    (parent,) = await submit(plane, submitter="gone")
    theirs = await worker_of(plane, "gone")
    ref = await theirs.claim_one()
    await theirs.start(ref)
    await bear(plane, theirs, ref)
    await plane.workers.close(NAMESPACE, theirs.session)
    assert await plane.adoption.adopt(NAMESPACE, [parent], ME) == 2
    assert len(await claimed_by(await worker_of(plane, ME))) == 2


async def test_a_large_batch_comes_in_steps(plane: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> None:
    batch = await submit_batch(plane, 25, submitter="gone")
    (other,) = await submit(plane, submitter="gone")
    monkeypatch.setattr(adoption, "BATCH_SIZE", 10)
    assert await plane.adoption.adopt(NAMESPACE, [batch], ME) == 25
    claimed = await claimed_by(await worker_of(plane, ME))
    assert len(claimed) == 25
    assert other not in claimed


@pytest.mark.parametrize("link", [{"sequence": "account:7"}, {"after": [Dependency(job="head")]}])
async def test_own_batch_behind_a_job_of_another(plane, link):
    await submit(plane, id="head", sequence="account:7", submitter="gone")
    batch = await submit_batch(plane, 3, submitter=ME, **link)
    assert await plane.adoption.adopt(NAMESPACE, [batch], ME) == 1
    assert await claimed_by(await worker_of(plane, ME)) == ["head"]


async def test_another_sequence_is_not_adopted(plane):
    await submit(plane, id="head", sequence="account:7", submitter="gone")
    await submit(plane, id="other", sequence="account:8", submitter="gone")
    await submit(plane, id="own", sequence="account:7", submitter=ME)
    assert await plane.adoption.adopt(NAMESPACE, ["own"], ME) == 1
    assert await claimed_by(await worker_of(plane, ME)) == ["head"]


async def test_what_somebody_else_runs_stays_there(plane: ControlPlane) -> None:
    (theirs,) = await submit(plane, submitter="alive")
    (servers,) = await submit(plane)
    for owner, job in (("alive", theirs), (None, servers)):
        worker = await worker_of(plane, owner)
        assert await plane.adoption.adopt(NAMESPACE, [job], ME) == 0
        await plane.workers.cordon(NAMESPACE, worker.session)
        assert await plane.adoption.adopt(NAMESPACE, [job], ME) == 1
        assert await claimed_by(worker) == []


async def test_what_runs_is_not_adopted(plane: ControlPlane) -> None:
    (job,) = await submit(plane, submitter="alive")
    worker = await worker_of(plane, "alive")
    await worker.claim_one()
    assert await plane.adoption.adopt(NAMESPACE, [job], ME) == 0
    await plane.workers.close(NAMESPACE, worker.session)
    assert await plane.adoption.adopt(NAMESPACE, [job], ME) == 1
