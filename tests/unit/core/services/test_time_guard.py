"""A time or retention period that has just changed deletes nothing and starts nothing early."""

from unittest import mock

import msgspec
import pytest

from blixard.client.async_client import AsyncClient
from blixard.core.services.automation.webhook_transport import HttpWebhookTransport
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.services.guards import guarded_clock, pruning_delay
from blixard.core.services.guards.clock_guard import EARLIEST_TIME
from blixard.core.services.guards.clock_skew import ClockComparison, PeerClock
from blixard.core.services.guards.guarded_clock import DOUBT_SECONDS, SECOND, GuardedClock
from blixard.core.services.maintenance.config import DAY, PrunerConfig
from blixard.core.services.maintenance.pruner import Pruner
from blixard.core.storage.repositories.maintenance.store_facts import HOLD, StoreFactRepository
from blixard.domain.audit import AuditRecord
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.embedded.local_link import LocalLink
from blixard.errors import StoreFull, Unauthenticated, Unavailable
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, failed, make_spec, submit
from tests.support import webhooks
from tests.unit.core.services.clock_host import HOUR, YEAR, compare, host

__all__ = ["host"]


@pytest.mark.parametrize("step", [YEAR, -YEAR])
async def test_a_reverted_step_leaves_no_trace(host, step):
    await submit(host.plane, delay=30 * DAY)
    await host.jump(step)
    assert list(await host.list_alerts()) == ["clock_jumped"]
    assert not await host.prunes()
    assert not await host.build().pruning_gate.is_open(), "nor does a process that starts meanwhile"
    await host.jump(-step)
    assert await host.claim() == set()
    assert await host.prunes()
    assert await host.list_alerts() == {}


@pytest.mark.parametrize("step", [2 * DAY, YEAR, -YEAR])
@pytest.mark.parametrize("end", ["reverted", "lasts", "restart", "reverted while stopped"])
@pytest.mark.parametrize("delay", [HOUR + 0.25, 20 * DAY + 0.25])
async def test_delays_keep_their_length(host, step, end, delay):
    await host.jump(step)
    (job,) = await submit(host.plane, delay=delay, spec=make_spec(expires=60, total_timeout=delay + 60))
    await submit(host.plane, delay=delay + 10)
    if "reverted" in end:
        host.clock.jump(-step)
    if end in {"restart", "reverted while stopped"}:
        await host.start()
    await host.wait(DOUBT_SECONDS)
    assert host.plane.clock.now() == host.clock.now()
    await host.wait(delay - DOUBT_SECONDS - 1)
    assert await host.claim() == set()
    await host.wait(2)
    assert await host.claim() == {job}


async def test_retries_and_sleeps_keep_their_length(host, monkeypatch):
    monkeypatch.setattr("blixard.core.storage.repositories.maintenance.clock.STRETCH", 1)
    await host.jump(YEAR)
    retried = await host.run_job(
        failed(), spec=make_spec(retry=RetryPolicy(retries=1, delay=HOUR, max_delay=HOUR, jitter=0))
    )
    (sleeping,) = await submit(host.plane)
    worker = await host.connect()
    ref = await worker.claim_one()
    pause = msgspec.Raw(b'{"position": 0, "name": "sleep", "seconds": 3600}')
    await host.plane.workers.call(
        NAMESPACE, worker.session, JobCallRequest(ref=ref, number=1, kind="sleep", payload=pause)
    )
    await worker.finish(ref, Outcome(kind=OutcomeKind.SUSPENDED, started_at=1, finished_at=2, exit_code=0))
    await host.wait(HOUR - 10)
    assert await host.claim() == set()
    await host.wait(10)
    assert await host.claim() == {retried, sleeping}


async def test_a_resumed_vm_catches_up(host):
    (earlier,) = await submit(host.plane, delay=DAY)
    await host.jump(10 * DAY)
    await host.run_job()
    (named,) = await submit(host.plane, run_at=host.clock.now() + HOUR * SECOND + 1)
    await host.wait(DOUBT_SECONDS)
    assert await host.claim() == {earlier}
    assert not await host.prunes()
    await host.wait(HOUR)
    assert await host.claim() == {named}
    assert await host.prunes()
    assert (await host.plane.maintenance.prune_now())["jobs"] == 0


async def test_a_second_step_restarts_the_doubt(host):
    await host.jump(2 * DAY)
    await host.wait(DOUBT_SECONDS - 10)
    await host.jump(YEAR)
    await host.wait(20)
    assert "clock_jumped" in await host.list_alerts()


async def test_1970_is_never_accepted(host):
    await host.jump(-host.clock.now() / SECOND)
    await host.wait(DAY)
    assert host.plane.clock.now() > EARLIEST_TIME


@pytest.mark.parametrize(("step", "delay"), [(120, 120), (12 * HOUR, HOUR)])
async def test_a_small_step_delays_only_pruning(host, step, delay):
    await host.jump(step)
    assert host.plane.clock.now() == host.clock.now()
    await host.wait(delay - 1)
    assert not await host.prunes()
    await host.wait(1)
    assert await host.prunes()


async def test_a_process_without_maintenance_follows_the_system_but_deletes_nothing(host):
    other = host.build()
    host.clock.jump(YEAR)
    assert other.clock.now() == host.clock.now()
    assert not await other.pruning_gate.is_open()
    host.clock.advance(DOUBT_SECONDS)
    assert await other.pruning_gate.is_open()


@pytest.mark.parametrize("step", [2 * HOUR, YEAR])
@pytest.mark.parametrize(("scope", "error"), [(Scope.READ, Unauthenticated), (Scope.WORKER, Unavailable)])
async def test_tokens_expire_by_the_system_time(host, step, scope, error):
    tokens = host.plane.tokens
    token = await tokens.create(NAMESPACE, CreateTokenRequest(name="t", scopes=(scope,), expires_in=HOUR))
    await host.jump(step)
    with pytest.raises(error):
        await tokens.authenticate(token.secret)
    await host.wait(DOUBT_SECONDS)
    with pytest.raises(Unauthenticated):
        await tokens.authenticate(token.secret)


async def test_webhooks_are_signed_with_the_system_time(host):
    await webhooks.add(host.plane, "http://127.0.0.1/hook")
    await host.jump(YEAR)
    result = mock.Mock(status=200, error=None, seconds=0, retry_after=0)
    with mock.patch.object(HttpWebhookTransport, "post", return_value=result) as post:
        await host.plane.webhooks.test(NAMESPACE, "hook")
    assert post.call_args.args[1]["webhook-timestamp"] == str(host.clock.now() // SECOND)


async def test_an_audit_entry_from_the_future_expires_no_other(host):
    entry = AuditRecord(
        at=0, namespace=NAMESPACE, actor="a", token="", role="owner", action="x", subject="", address=""
    )
    await host.plane.audit.record(entry)
    host.clock.jump(YEAR)
    await host.build().audit.record(entry)
    host.clock.jump(-YEAR)
    assert await host.plane.audit.delete_expired() == {"audit": 0}


@pytest.mark.parametrize(("downtime", "periods"), [(2 * DAY, {}), (0, {"completed_retention": 7})])
@pytest.mark.parametrize("rest", [1, 2 * DAY])
async def test_restarts_never_extend_a_delay(host, downtime, periods, rest):
    host.clock.advance(downtime)
    await host.start(**periods)
    host.clock.advance(HOUR - 1)
    await host.start(**periods)
    assert not await host.prunes()
    host.clock.advance(rest)
    await host.start(**periods)
    is_first_outage = rest > DAY and not downtime
    assert await host.prunes() != is_first_outage


@pytest.mark.parametrize(("downtime", "step"), [(2 * DAY, 0), (0, 2 * HOUR)])
async def test_an_unfinished_delay_does_not_excuse_a_wrong_start(host, downtime, step):
    host.clock.advance(downtime)
    await host.start()
    await host.jump(step)
    host.clock.jump(20 * DAY)
    await host.start()
    assert not await host.prunes()


async def test_a_write_with_the_wrong_time_does_not_excuse_a_wrong_start(host):
    host.clock.jump(YEAR)
    await submit(host.build())
    for _ in range(2):
        await host.start()
        assert not await host.prunes()
        await host.run_job()
        await host.jump(-YEAR)
        await host.wait(2 * HOUR)
        host.clock.jump(YEAR)


async def test_an_idle_server_restarts_without_a_delay(host):
    await host.run_job()
    await host.wait(30 * DAY)
    await host.start()
    assert await host.prunes()


async def test_embedded_mode_prunes_after_a_break(host):
    host.clock.advance(30 * DAY)
    await host.start(is_server=False)
    assert await host.prunes()


async def test_correcting_a_wrong_start_ends_its_delay(host):
    host.clock.jump(YEAR)
    await host.start()
    await host.jump(-YEAR)
    assert await host.prunes()


@pytest.mark.parametrize("is_server", [False, True])
async def test_a_shorter_retention_is_announced_and_can_be_undone(host, is_server):
    await host.run_job()
    await host.start(is_server=is_server, completed_retention=7)
    assert "from 7 d to 7 s, which will delete 1 more job" in (await host.list_alerts())["pruning_delayed"]
    await host.build().clock_guard.delay.end()  # A prune with the defaults does not apply the shorter period.
    assert not await host.prunes()
    await host.start(is_server=is_server)
    assert await host.prunes()


async def start_with_many_jobs(host, monkeypatch):
    monkeypatch.setattr(pruning_delay, "MAX_CHECKED_AT_START", 2)
    monkeypatch.setattr("blixard.core.storage.repositories.maintenance.COUNT_STEP", 2)
    for _ in range(5):
        await host.run_job()
    await host.start(completed_retention=7)


async def test_many_jobs_are_counted_after_the_delay_has_begun(host, monkeypatch, caplog):
    await start_with_many_jobs(host, monkeypatch)
    assert (await host.list_alerts())["pruning_delayed"].endswith("from 7 d to 7 s")
    assert not await host.prunes()
    await host.wait(HOUR / 2)
    await host.start(completed_retention=7)  # The next process takes over the count.
    for _ in range(2):
        await host.plane.clock_guard.delay.count_deletions()
    assert (await host.list_alerts())["pruning_delayed"].endswith("from 7 d to 7 s, which will delete 5 more jobs")
    assert caplog.text.count("will delete 5 more jobs") == 1
    await host.wait(HOUR / 2)
    assert await host.prunes()


async def test_a_late_count_does_not_restore_the_delay(host, monkeypatch):
    await start_with_many_jobs(host, monkeypatch)
    await host.plane.clock_guard.delay.end()
    await host.plane.clock_guard.delay.count_deletions()
    assert await host.prunes()


@pytest.mark.parametrize(("age", "retention", "prunes"), [(DAY, DAY, True), (3 * DAY, DAY, False), (0, 7, False)])
async def test_an_upgrade_infers_whether_the_retention_changed(host, age, retention, prunes):
    await host.run_job()
    host.clock.advance(age)
    await host.run_job()
    await host.plane._core.repositories.store_facts.delete("pruning")
    await host.start(completed_retention=retention)
    assert await host.prunes() == prunes


def make_plane(host, **periods):
    unset = tuple(
        name for name in ("completed_retention", "events_retention", "audit_retention") if name not in periods
    )
    config = ControlPlaneConfig(pruner=PrunerConfig(**periods), unset_retentions=dict.fromkeys(unset, 0))
    return build_control_plane(host.database, host.plane.blobs, host.plane.log_store, config, GuardedClock(host.clock))


def make_client(host, **periods):
    return AsyncClient(LocalLink(make_plane(host, **periods), NAMESPACE))


@pytest.mark.parametrize(
    ("recorded", "age", "explicit", "jobs"),
    [(365, 40, {}, 0), (365, 366, {}, 1), (1, 5, {}, 1), (365, 40, {"completed_retention": 7 * DAY}, 1)],
)
async def test_recorded_period_applies_unless_one_is_set(host, recorded, age, explicit, jobs):
    await host.start(completed_retention=recorded * DAY)
    await host.run_job()
    await host.wait(age * DAY)
    client = make_client(host, **explicit)
    assert sum("blixard prune" in advice for advice in (await client.cluster()).advice) == jobs
    assert (await client.prune(dry_run=True))["jobs"] == jobs
    assert (await client.prune())["jobs"] == jobs


@pytest.mark.parametrize("starts_first", [False, True], ids=["restart", "another node"])
async def test_a_server_without_settings_keeps_the_recorded_period(host, starts_first):
    unconfigured = make_plane(host)
    if starts_first:
        await unconfigured.clock_guard.delay.start(is_server=True)
    await host.start(completed_retention=365 * DAY)
    await host.run_job()
    host.plane = unconfigured
    for days, kept in ((30, 1), (1, 1), (335, 0), (1, 0)):
        await host.wait(days * DAY)
        await host.plane.maintenance.find(Pruner).run_once()
        assert len((await make_client(host).jobs()).jobs) == kept
        assert "pruning_delayed" not in await host.list_alerts()


async def test_removing_a_mistaken_period_ends_its_delay(host):
    await host.start(completed_retention=365 * DAY)
    await host.run_job()
    await host.wait(DAY / 2)
    await host.start(completed_retention=7)
    host.plane = make_plane(host)
    await host.wait(2 * HOUR)
    assert (await make_client(host).prune())["jobs"] == 0


async def test_prune_keeps_the_delay_of_a_shorter_period(host):
    await host.start(completed_retention=365 * DAY, events_retention=365 * DAY)
    await host.run_job()
    await host.wait(100 * DAY)
    await host.start()
    counts = await make_client(host).prune(unused=True)
    assert counts["jobs"] == counts["events"] == 0
    assert not await host.prunes()
    await host.wait(HOUR)
    assert (await make_client(host).prune())["jobs"] == 1


async def test_period_raised_during_a_delay_applies(host):
    await host.run_job()
    await host.wait(40 * DAY)
    await host.start(completed_retention=365 * DAY, failed_retention=DAY)
    assert (await make_client(host).prune())["jobs"] == 0


async def test_paused_store_gets_no_advice_to_prune(host):
    await host.run_job()
    await host.wait(40 * DAY)
    await host.plane._core.repositories.store_facts.put(HOLD, True)
    assert "prune" not in str((await make_client(host).cluster()).advice)


async def test_a_delay_ends_on_a_full_disk(host):
    with mock.patch.object(StoreFactRepository, "put", side_effect=StoreFull("full")):
        await host.start(failed_retention=DAY)
        assert not await host.prunes()
        assert await host.wait(HOUR)
        assert await host.prunes()


@pytest.mark.parametrize(
    ("clocks", "error"),
    [
        (compare(-300, -302), 301),
        (compare(61, 61), -61),
        (compare(59, 59), 0),
        (compare(300), 0),
        (compare(300, 0), 0),
        (compare(300, 900), 0),
        (compare(YEAR, YEAR, is_in_doubt=True), 0),
        (compare(0, 300, 300, 300, quorum=3), -300),
        (compare(0, 300, 300, quorum=3), 0),
    ],
)
async def test_only_an_agreeing_majority_overrules_a_leader(host, clocks, error):
    host.cluster.clocks = clocks
    for _ in range(3):
        assert await host.wait(1) == (not error)
    assert host.cluster.step_down.call_count == bool(error)
    await host.wait(DAY)
    assert host.plane.clock.now() == host.clock.now() - error * SECOND


@pytest.mark.parametrize(("skews", "prunes"), [([-YEAR], False), ([YEAR], True), ([-YEAR, 0], True), ([], True)])
async def test_a_node_that_is_ahead_prunes_only_with_a_majority(host, skews, prunes):
    host.cluster.clocks = compare(*skews)
    assert await host.wait(2 * HOUR)
    assert await host.prunes() == prunes


@pytest.mark.parametrize("is_in_doubt", [False, True])
async def test_nodes_that_did_not_jump_confirm_a_step(host, is_in_doubt):
    host.cluster.clocks = compare(0, 0, is_in_doubt=is_in_doubt)
    await host.jump(2 * DAY)
    assert ("clock_jumped" in await host.list_alerts()) == is_in_doubt


@pytest.mark.parametrize(("skew", "is_confirmed"), [(0, True), (-1e7, False), (1e7, False)])
def test_only_a_node_with_the_same_time_confirms_a_jump(skew, is_confirmed):
    peers = (PeerClock(node=2, skew=0, is_in_doubt=True), PeerClock(node=3, skew=skew))
    assert ClockComparison(node=1, quorum=2, peers=peers).is_confirmed is is_confirmed


async def test_a_step_stays_in_doubt_without_a_majority(host):
    assert not guarded_clock.is_in_doubt(host.plane.clock)
    host.cluster.clocks = compare()
    await host.jump(2 * DAY)
    await host.wait(2 * DOUBT_SECONDS)
    assert guarded_clock.is_in_doubt(host.plane.clock)


async def test_a_node_saves_the_record_only_as_leader_and_keeps_no_copy(host):
    delay = host.build(failed_retention=DAY).clock_guard.delay
    with mock.patch.object(host.database, "staleness", return_value=0):
        await delay.start(is_server=True)
        with mock.patch.object(StoreFactRepository, "put", side_effect=StoreFull("full")), pytest.raises(StoreFull):
            await delay.update()
    assert not await delay.is_active()
