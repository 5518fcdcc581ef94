"""A session counts, changes and loses only what is its own."""

import pytest

from blixard.core.services.maintenance.config import DAY
from blixard.core.services.maintenance.rescuer import Rescuer
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.errors import SessionExpired
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, submit

CHANGES = {
    "renew": lambda sessions, namespace, session: sessions.renew(namespace, session, 9, 1, 0),
    "drain": lambda sessions, namespace, session: sessions.drain(namespace, session),
    "cordon": lambda sessions, namespace, session: sessions.cordon(namespace, session, 1),
    "close": lambda sessions, namespace, session: sessions.close(namespace, session, 1, token=""),
}


@pytest.fixture
def sessions(plane):
    return plane._core.repositories.sessions


@pytest.fixture
async def other(plane):
    other = ScriptedWorker(plane, "session_b")
    await other.register()
    return other


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
async def test_only_a_live_session_of_the_namespace_changes(sessions, worker, other, change):
    untouched = await sessions.find(other.session)
    assert not await change(sessions, "foreign", worker.session)
    assert await change(sessions, NAMESPACE, worker.session)
    assert await sessions.find(other.session) == untouched
    assert await sessions.expire(other.session, renewals=0, now=1)
    assert not await change(sessions, NAMESPACE, other.session)


async def test_a_session_counts_its_current_leases(plane, sessions, worker, other):
    await submit(plane, 4)
    await worker.finish(await worker.claim_one())
    await worker.claim(1)
    await other.claim(2)
    assert [session.leased for session in await sessions.list_live(NAMESPACE)] == [1, 2]


async def test_only_the_owner_of_a_live_session_gets_its_name(plane, worker):
    get_name = plane.workers.get_live_name
    assert await get_name(NAMESPACE, worker.session, "") == "worker-session_a"
    for caller in [("foreign", worker.session, ""), (NAMESPACE, "unknown", ""), (NAMESPACE, worker.session, "token")]:
        with pytest.raises(SessionExpired):
            await get_name(*caller)
    await plane.workers.close(NAMESPACE, worker.session)
    with pytest.raises(SessionExpired):
        await get_name(NAMESPACE, worker.session, "")


async def test_an_ended_session_is_pruned_once_it_holds_no_lease(plane, clock, sessions, worker, other):
    await submit(plane, 2)
    await worker.claim_one()
    await other.finish(await other.claim_one())
    for each in (worker, other):
        await sessions.close(NAMESPACE, each.session, clock.now(), token="")
    delete = plane._core.repositories.maintenance.delete_ended_sessions
    assert await delete(clock.now(), 10) == 0
    clock.advance(DAY)
    assert await delete(clock.now(), 10) == 1
    assert await sessions.find(worker.session)


async def test_a_completion_is_no_repetition_of_a_cancelled_attempt(plane, worker, other):
    await submit(plane)
    ref = await worker.claim_one()
    cancelled = FinishedAttempt(ref=ref, outcome=Outcome(kind=OutcomeKind.CANCELLED))
    await worker.sync(finished=[cancelled])
    assert (await worker.sync(finished=[cancelled])).lost == []
    assert (await other.sync(finished=[cancelled])).lost == [ref]
    assert (await worker.finish(ref, completed())).lost == [ref]


async def test_a_repeated_sync_returns_only_the_claimed_jobs_that_it_still_holds(plane, worker, other):
    await submit(plane, 3)
    await other.claim(1)
    ended, held = await worker.claim(2)
    await worker.finish(ended.ref)
    claimed = await plane._core.repositories.leases.list_claimed(worker.session, 1, plane.clock.now())
    assert [job.ref for job in claimed] == [held.ref]


async def pass_polls(plane, worker, count, **fields):
    """Sync every three seconds while the rescuer runs, and return the number of stored renewals."""
    before = (await plane._core.repositories.sessions.find(worker.session)).session.renewals
    for _ in range(count):
        await worker.sync(**fields)
        for _ in range(3):
            plane.clock.advance(1)
            await plane.maintenance.find(Rescuer).run_once()
    return (await plane._core.repositories.sessions.find(worker.session)).session.renewals - before


async def test_an_idle_worker_stores_a_renewal_every_minute(plane, worker, sessions):
    is_cluster = plane.database.staleness() is not None
    assert await pass_polls(plane, worker, 30) == (30 if is_cluster else 2)
    (listed,) = await sessions.list_live(NAMESPACE)
    assert plane.clock.now() - listed.seen_at == 3_000_000
    assert await pass_polls(plane, worker, 2, heeds_recalls=True) == 2
    await pass_polls(plane, worker, 1)
    for _ in range(11):
        plane.clock.advance(1)
        await plane.maintenance.find(Rescuer).run_once()
    with pytest.raises(SessionExpired):
        await worker.sync()


async def test_renewals_are_stored_for_a_rescuer_in_another_process(plane, worker, sessions):
    for _ in range(3):
        await worker.sync()
        plane.clock.advance(3)
    assert (await sessions.find(worker.session)).session.renewals == 3
