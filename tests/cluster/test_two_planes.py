"""What a control plane keeps in its memory stays right while another node changes the store."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.services.dispatch import workers as workers_module
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.hiqlite.database import HiqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.quota import Quota
from blixard.domain.requirements import JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.domain.rules.limits import MIB
from blixard.domain.state_machine import JobState
from blixard.errors import NamespaceNotFound, QuotaExceeded, SessionExpired, Unauthenticated
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from tests.cluster.addresses import make_member, make_settings
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit
from tests.support.wakeups import KINDS, Crowd, check_wakeups

pytestmark = pytest.mark.asyncio(loop_scope="module")
PATIENCE = 30.0
LEASE_SECONDS = 3 * PATIENCE
"""A sync may be parked for a third of it."""
Planes = tuple[ControlPlane, ControlPlane]


def _make_plane(directory: Path, node_id: int, database: HiqliteDatabase) -> ControlPlane:
    own = directory / str(node_id)
    return build_control_plane(
        database,
        LocalBlobStore(own / "blobs"),
        LocalLogStore(own / "logs"),
        ControlPlaneConfig(data_dir=own, lease_seconds=LEASE_SECONDS),
    )


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def planes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Planes]:
    async with open_planes(tmp_path_factory.mktemp("planes")) as opened:
        yield opened


@contextlib.asynccontextmanager
async def open_planes(directory: Path) -> AsyncIterator[Planes]:
    members = (make_member(1), make_member(2))
    databases = [HiqliteDatabase(make_settings(m.id, members, directory / f"store-{m.id}")) for m in members]
    made = tuple(_make_plane(directory, number, database) for number, database in enumerate(databases, start=1))
    await asyncio.gather(*(plane.open() for plane in made))
    try:
        yield made[0], made[1]
    finally:
        await asyncio.gather(*(database.abandon() for database in databases))
        await asyncio.gather(*(plane.close() for plane in made))


async def make_worker(plane: ControlPlane, name: str) -> ScriptedWorker:
    worker = ScriptedWorker(plane, session=f"session_{name}")
    await worker.register()
    return worker


async def test_exactly_one_node_keeps_the_store_in_order(planes: Planes) -> None:
    async with asyncio.timeout(PATIENCE):
        while True:
            if [await plane.database.is_leader() for plane in planes].count(True) == 1:
                return
            await asyncio.sleep(0.05)  # sleep: an election has no event that could be waited for


async def test_who_waits_at_one_node_hears_of_an_end_reported_at_the_other(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(second, "waits")
    [job_id] = await submit(first)
    waiting = asyncio.ensure_future(first.queries.wait(NAMESPACE, [job_id], wait=PATIENCE))
    ref = (await worker.claim(wait=PATIENCE))[0].ref
    await worker.finish(ref)
    assert [result.state for result in (await waiting).ended] == [JobState.COMPLETED]


async def test_a_parked_sync_claims_what_is_submitted_at_the_other_node_in_a_class_that_is_new(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(first, "parked")
    parked = asyncio.ensure_future(worker.sync(want=1, wait=PATIENCE))
    [job_id] = await submit(second, spec=make_spec("unheard of", queue="a queue of its own"))
    reply = await parked
    assert [claim.ref.job_id for claim in reply.claimed] == [job_id]
    assert reply.specs[reply.claimed[0].spec].name == "unheard of"
    await worker.finish(reply.claimed[0].ref)


async def test_a_cancel_and_a_drain_at_one_node_reach_the_sync_parked_at_the_other(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(first, "told")
    [job_id] = await submit(second)
    ref = (await worker.claim(wait=PATIENCE))[0].ref
    await worker.start(ref)
    parked = asyncio.ensure_future(worker.sync(wait=PATIENCE))
    await second.commands.cancel_job(NAMESPACE, job_id)
    assert (await parked).cancelled == [ref]
    await worker.finish(ref)
    parked = asyncio.ensure_future(worker.sync(wait=PATIENCE))
    await second.workers.drain(NAMESPACE, worker.session)
    assert (await parked).drain


async def test_a_quota_holds_for_the_workers_of_both_nodes_together(planes: Planes) -> None:
    first, second = planes
    workers = [await make_worker(plane, name) for plane, name in ((first, "here"), (second, "there"))]
    await first.quotas.set(NAMESPACE, NAMESPACE, Quota(running=3))
    second.limits.invalidate(NAMESPACE)  # another node learns of a quota within a second
    await submit(second, 8)
    claims = await asyncio.gather(*(worker.claim(want=2) for worker in workers for _ in range(2)))
    assert sum(map(len, claims)) == 3
    (view,) = await second.quotas.quotas()
    assert view.used.running == 3
    await second.quotas.set(NAMESPACE, NAMESPACE, Quota(running=0))
    held = [(workers[place // 2], job.ref) for place, claimed in enumerate(claims) for job in claimed]
    for _ in range(5):
        held += [(workers[0], job.ref) for job in await workers[0].claim(wait=PATIENCE)]
    for worker, ref in held:
        await worker.finish(ref)


async def test_what_one_node_has_counted_fills_the_quota_at_the_other_until_the_namespace_is_removed(
    planes: Planes,
) -> None:
    first, second = planes
    await first.namespaces.add(NAMESPACE, "team")
    await first.blob_access.put("team", b"x" * (MIB + 1))
    await first.quotas.set(NAMESPACE, "team", Quota(storage_mb=1))
    request = SubmitRequest(spec=make_spec(requirements=JobRequirements()), jobs=[NewJob()])
    with pytest.raises(QuotaExceeded, match="uses 2 MiB"):
        await second.submissions.submit("team", request)
    while not (await second.namespaces.remove(NAMESPACE, "team")).done:
        pass
    assert await first.quotas.quotas("team") == []
    with pytest.raises(NamespaceNotFound):
        await first.namespaces.check_open("team")


async def test_a_session_goes_on_at_another_node_and_comes_back(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(first, "moves")
    await submit(first, 3)
    here = await worker.claim()
    worker.plane = second
    there = await worker.claim(wait=PATIENCE)
    request = worker.request(want=1)
    served = await second.workers.sync(NAMESPACE, request)
    # The answer is lost, and the worker is back at the first node, which has seen no number as high.
    again = await first.workers.sync(NAMESPACE, msgspec.structs.replace(request, again=True))
    assert [claim.ref for claim in again.claimed] == [claim.ref for claim in served.claimed]
    held = [claim.ref for claim in (*here, *there, *again.claimed)]
    assert len({ref.job_id for ref in held}) == 3
    worker.plane = first
    assert (await worker.sync(holding=held, seen=worker.number)).lost == []
    for ref in held:
        assert (await worker.finish(ref)).lost == []


async def test_a_report_repeated_at_another_node_is_no_loss(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(first, "reports")
    await submit(first)
    ref = await worker.claim_one()
    await worker.finish(ref)
    worker.plane = second
    assert (await worker.finish(ref)).lost == []


async def test_a_session_closed_at_one_node_is_over_at_the_other(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(first, "over")
    await worker.sync()
    parked = asyncio.ensure_future(worker.sync(wait=PATIENCE))
    await asyncio.sleep(0)
    await second.workers.close(NAMESPACE, worker.session)
    with pytest.raises(SessionExpired):
        await parked
    with pytest.raises(SessionExpired):
        await worker.sync()


async def test_a_job_retried_at_one_node_has_not_ended_for_who_waits_at_the_other(planes: Planes) -> None:
    first, second = planes
    worker = await make_worker(first, "retried")
    for _ in range(10):
        [job_id] = await submit(first, spec=make_spec(retry=RetryPolicy(retries=0)))
        await worker.finish(await worker.claim_one(), failed())
        assert (await second.queries.wait(NAMESPACE, [job_id], wait=PATIENCE)).ended[0].state is JobState.FAILED
        await first.commands.retry_job(NAMESPACE, job_id)
        assert (await second.queries.wait(NAMESPACE, [job_id], wait=0.0)).ended == []
        await worker.finish(await worker.claim_one())


async def test_what_one_node_stored_the_other_finds_at_once(planes: Planes) -> None:
    for door, reader in (planes, planes[::-1]):
        for _ in range(20):
            [job_id] = await submit(door)
            assert (await reader.queries.find_by_id(NAMESPACE, job_id)).id == job_id
            assert (await reader.queries.wait(NAMESPACE, [job_id], wait=0.0)).unknown == []
            await reader.commands.cancel_job(NAMESPACE, job_id)


async def test_a_token_counts_at_every_node_and_so_does_its_end(planes: Planes) -> None:
    first, second = planes
    made = await first.tokens.create(NAMESPACE, CreateTokenRequest(name="t", scopes=(Scope.READ,)))
    assert (await second.tokens.authenticate(made.secret)).token_id == made.token.id
    await first.tokens.revoke(NAMESPACE, made.token.id)
    async with asyncio.timeout(PATIENCE):
        await _until_refused(second, made.secret)


async def _until_refused(plane: ControlPlane, secret: str) -> None:
    while True:
        try:
            await plane.tokens.authenticate(secret)
        except Unauthenticated:
            return


async def test_sessions_that_went_elsewhere_are_not_remembered_for_ever(
    planes: Planes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers_module, "MAX_CACHED_SESSIONS", 3)
    first, second = planes
    for number in range(10):
        worker = await make_worker(first, f"idle{number}")
        await worker.sync()
        await second.workers.close(NAMESPACE, worker.session)
    assert len(first.workers._caches) <= 3


async def test_a_node_in_a_hurry_leaves_its_good_end_to_the_next_start(tmp_path: Path) -> None:
    members = (make_member(1), make_member(2))
    nodes = [HiqliteDatabase(make_settings(m.id, members, tmp_path / f"store-{m.id}")) for m in members]
    await asyncio.gather(*(node.open() for node in nodes))
    closing = [asyncio.create_task(node.close()) for node in nodes]
    await asyncio.sleep(0)
    for node in nodes:
        node.abort()
    await asyncio.gather(*closing)
    assert [(tmp_path / f"store-{m.id}" / "running").exists() for m in members] == [True, True], "they will rebuild"


async def test_a_call_on_a_follower_wakes_only_for_its_subject(tmp_path, monkeypatch):
    async with open_planes(tmp_path) as planes:  # The other tests would claim the jobs that this one leaves.
        leader, follower = planes if await planes[0].database.is_leader() else reversed(planes)
        crowd = Crowd(monkeypatch)
        try:
            for kind in KINDS:
                if kind != "for_child":  # With a real clock, that poll ends after half a second.
                    await check_wakeups(crowd, follower, leader, kind)
        finally:
            await crowd.close()
