"""Keys that only one job holds at a time, decided by the store."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.dependency import Dependency
from blixard.domain.job import NewJob
from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_UNIQUE_SECONDS
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique, UniquePolicy, UniqueScope
from blixard.errors import Conflict, InvalidRequest, JobNotFound
from blixard.protocol.jobs import GraphRequest, SubmitRequest
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, failed, make_spec

RETURN, REPLACE, REJECT = UniquePolicy.RETURN, UniquePolicy.REPLACE, UniquePolicy.REJECT


def job(
    job_id: str, policy: UniquePolicy = RETURN, scope: UniqueScope = UniqueScope.ACTIVE, **fields: object
) -> NewJob:
    seconds = 60.0 if scope is UniqueScope.TIME else None
    after = tuple(Dependency(job=str(fields["after"])) for _ in range("after" in fields))
    return NewJob(id=job_id, unique=Unique(key="report", scope=scope, seconds=seconds, policy=policy), after=after)


async def submit(plane: ControlPlane, *jobs: NewJob) -> list[str]:
    return (await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=list(jobs)))).ids


async def state(plane: ControlPlane, job_id: str) -> JobState:
    return (await plane.queries.find_by_id(NAMESPACE, job_id)).state


async def test_while_the_key_is_held_the_answer_is_its_holder(plane: ControlPlane, worker: ScriptedWorker) -> None:
    assert await submit(plane, job("a")) == ["a"]
    assert await submit(plane, job("b")) == ["a"]
    ref = await worker.claim_one()
    assert await submit(plane, job("c")) == ["a"]
    await worker.finish(ref)
    assert await submit(plane, job("d")) == ["d"]
    assert await submit(plane, job("a")) == ["a"]  # the same job once more
    for missing in ("b", "c"):
        with pytest.raises(JobNotFound):
            await state(plane, missing)


async def test_scope_pending_ends_when_a_worker_takes_the_job(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, job("a", scope=UniqueScope.PENDING))
    assert await submit(plane, job("b", scope=UniqueScope.PENDING)) == ["a"]
    await worker.claim_one()
    assert await submit(plane, job("c", scope=UniqueScope.PENDING)) == ["c"]


@pytest.mark.parametrize("is_good", [True, False])
async def test_scope_time_lasts_for_its_time_unless_the_job_fails(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock, is_good: bool
) -> None:
    await submit(plane, job("a", scope=UniqueScope.TIME))
    await worker.finish(await worker.claim_one(), completed() if is_good else failed())
    assert await submit(plane, job("b", scope=UniqueScope.TIME)) == (["a"] if is_good else ["b"])
    clock.advance(61)
    assert await submit(plane, job("c", scope=UniqueScope.TIME)) == ["c"]


async def test_a_job_that_holds_its_key_for_a_time_outlives_its_retention(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, NewJob(id="a", unique=Unique(key="report", scope=UniqueScope.TIME, seconds=MAX_UNIQUE_SECONDS)))
    await worker.finish(await worker.claim_one())
    clock.advance(MAX_UNIQUE_SECONDS - 1)
    await plane.maintenance.prune_now()
    assert await submit(plane, job("b")) == ["a"]
    clock.advance(30 * 24 * 3600)
    await plane.maintenance.prune_now()
    with pytest.raises(JobNotFound):
        await state(plane, "a")


async def test_policy_replace_takes_the_place_of_one_that_waits(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, job("a"))
    await submit(plane, NewJob(id="child", after=(Dependency(job="a"),)))
    assert await submit(plane, job("b", REPLACE)) == ["b"]
    assert [await state(plane, name) for name in ("a", "child", "b")] == [
        JobState.CANCELLED,
        JobState.CANCELLED,
        JobState.PENDING,
    ]
    assert (await plane.queries.why(NAMESPACE, "a")).summary == "it was cancelled: job b took its place"
    assert await submit(plane, job("a", REPLACE)) == ["a"]  # repeated: the same job, which replaces nothing
    assert await state(plane, "b") is JobState.PENDING
    await worker.claim_one()
    with pytest.raises(Conflict, match="job b holds the unique key 'report' and is claimed"):
        await submit(plane, job("c", REPLACE))
    assert await state(plane, "b") is JobState.CLAIMED


async def test_policy_reject_refuses_and_stores_nothing_beside(plane: ControlPlane) -> None:
    await submit(plane, job("a"))
    beside = SubmitRequest(spec=make_spec("other"), jobs=[NewJob(id="beside")])
    request = GraphRequest(requests=[beside, SubmitRequest(spec=make_spec(), jobs=[job("b", REJECT)])])
    with pytest.raises(Conflict, match="job a holds the unique key 'report' and is pending"):
        await plane.submissions.submit_graph(NAMESPACE, request)
    with pytest.raises(JobNotFound):
        await state(plane, "beside")
    assert await submit(plane, job("a", REJECT)) == ["a"]


@pytest.mark.parametrize(
    ("jobs", "field"),
    [
        ([NewJob(id="a", unique=Unique(key=""))], "jobs[0].unique.key"),
        ([NewJob(id="a", unique=Unique(key="x" * (MAX_NAME_LENGTH + 1)))], "jobs[0].unique.key"),
        ([NewJob(id="a", unique=Unique(key="a\nb"))], "jobs[0].unique.key"),
        ([NewJob(id="a", unique=Unique(key="k", seconds=5))], "jobs[0].unique.seconds"),
        ([NewJob(id="a", unique=Unique(key="k", scope=UniqueScope.TIME))], "jobs[0].unique.seconds"),
        ([NewJob(id="a", unique=Unique(key="k", scope=UniqueScope.TIME, seconds=0))], "jobs[0].unique.seconds"),
        (
            [NewJob(id="a", unique=Unique(key="k", scope=UniqueScope.TIME, seconds=MAX_UNIQUE_SECONDS + 1))],
            "jobs[0].unique.seconds",
        ),
        ([job("a"), job("b")], "unique.key"),
        ([job("a"), NewJob(id="b", after=(Dependency(job="a"),))], "unique.policy"),
    ],
)
async def test_a_wrong_key_is_refused_by_its_name(plane: ControlPlane, jobs: list[NewJob], field: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        await submit(plane, *jobs)
    assert refused.value.field == field
    assert (await plane.queries.stats(NAMESPACE)).jobs == {}


async def test_of_many_at_once_one_is_stored(plane: ControlPlane) -> None:
    found = await asyncio.gather(*(submit(plane, job(f"j{n}")) for n in range(50)))
    assert len({ids[0] for ids in found}) == 1
    assert (await plane.queries.stats(NAMESPACE)).jobs == {JobState.PENDING: 1}


async def test_of_many_at_once_from_several_processes_one_is_stored(tmp_path: Path) -> None:
    planes = [
        build_control_plane(
            SqliteDatabase(tmp_path / "blixard.db"),
            LocalBlobStore(tmp_path / "blobs"),
            LocalLogStore(tmp_path / "logs"),
            ControlPlaneConfig(data_dir=tmp_path),
        )
        for _ in range(3)  # a connection and a writer of its own each, as a process has
    ]
    for plane in planes:
        await plane.open()
    for policy in (RETURN, REPLACE):
        found = await asyncio.gather(
            *(submit(planes[n % 3], job(f"{policy}-{n}", policy)) for n in range(30)), return_exceptions=True
        )
        assert all(isinstance(ids, list) for ids in found), found
        stats = await planes[0].queries.stats(NAMESPACE)
        assert stats.jobs[JobState.PENDING] == 1
    for plane in planes:
        await plane.close()
