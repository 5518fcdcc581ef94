"""The outbox relay, through SQLAlchemy. ``counterparts/test_django.py`` kills real processes."""

import asyncio
import contextlib
import json
import random
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, declarative_base, scoped_session, sessionmaker

import blixard
from blixard.core.cluster.store_lookup import find_store_id
from blixard.core.services import disk_space
from blixard.core.services.dispatch import placement
from blixard.errors import LimitExceeded, StoreFull, Unavailable
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.sdk.installed import outbox, relay_monitoring
from blixard.sqlalchemy import Outbox
from blixard.testing import FakeClock, inline, submitted
from tests.integration.serve_rig import running
from tests.ports import refusing_port
from tests.waiting import until_async

FIRST_FORMAT = (
    '{"spec":{"name":"shop.echo","payload":{"kind":"function","function":"shop:echo"},'
    '"requirements":{"isolation":"minimal","app":"shop"}},'
    '"jobs":[{"id":"old","arguments":[[7],{}],"priority":3,"headers":{"request_id":"r1"}}]}'
)
"""A row as 0.4.0 writes it. Never change it."""


def echo(value):
    return value


@pytest.fixture
def shop(tmp_path):
    app, base = blixard.App("shop", installed=True), declarative_base()
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    box = Outbox(app, base, engine)
    base.metadata.create_all(engine)
    with submitted(app):
        yield SimpleNamespace(app=app, engine=engine, box=box, echo=app.job(echo))
    engine.dispose()


def commit(shop, *calls):
    with Session(shop.engine) as session, session.begin():
        return [shop.box.add(session, call) for call in calls]


def update(shop, job_id, **values):
    with shop.engine.begin() as connection:
        connection.execute(shop.box.table.update().filter_by(id=job_id).values(**values))


def rows(shop):
    with shop.engine.connect() as connection:
        return {row.id: row.error for row in connection.execute(shop.box.table.select())}


def jobs(shop):
    return sorted(job.id for job in shop.app.client.jobs(limit=1000).jobs)


@contextlib.asynccontextmanager
async def relaying(app):
    task = asyncio.create_task(app.installation.services[-1]())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def test_only_committed_rows_become_jobs(shop):
    with Session(shop.engine) as session:
        shop.box.add(session, shop.echo.call("rolled back"))
        session.flush()
        session.rollback()
        kept = shop.box.add(session, shop.echo.call("kept"))
        savepoint = session.begin_nested()
        shop.box.add(session, shop.echo.call("in a savepoint"))
        session.flush()
        savepoint.rollback()
        shop.box.flush()
        assert jobs(shop) == []
        session.commit()
    shop.box.flush()
    assert (jobs(shop), rows(shop)) == ([kept], {})


async def test_async_session(shop):
    engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
    box = Outbox(shop.app, declarative_base(), engine)
    async with AsyncSession(engine) as session, session.begin():
        job_id = box.add(session, shop.echo.call(1))
    await box.flush_async()
    await engine.dispose()
    assert (jobs(shop), rows(shop)) == ([job_id], {})


def test_job_has_the_headers_and_options_of_its_request(shop):
    request = {"request_id": "r1"}
    shop.app.on_submit(lambda headers: headers.update(request))
    (first,) = commit(shop, shop.echo.options(priority=3, queue="mail").call(1))
    request["request_id"] = "r2"
    (second,) = commit(shop, shop.echo.call(shop.echo.handle(first)))
    shop.box.flush()
    job = shop.app.client.job(first)
    assert (job.headers, job.priority, job.queue) == ({"request_id": "r1"}, 3, "mail")
    assert shop.app.client.job(second).state == "blocked"


def drain(shop, key):
    """Return the arguments of a sequence's jobs in the order in which they become pending, by cancelling each."""
    client, order = shop.app.client, []
    while pending := client.jobs(blixard.JobFilter(sequence=key, states=("pending",))).jobs:
        (head,) = pending
        order.append(json.loads(bytes(client.job(head.id).arguments))[0][0])
        client.cancel(head.id)
    return order


async def test_rows_keep_their_sequence(shop, monkeypatch):
    monkeypatch.setattr(outbox, "BATCH_ROWS", 4)
    calls = [
        shop.echo.options(sequence="a", queue=f"q{number % 2}", priority=number).call(number) for number in range(11)
    ]
    calls[2] = shop.echo.options(sequence="a", limits=["unknown"]).call(2)
    ids = commit(shop, *calls)
    await asyncio.gather(shop.box.flush_async(), shop.box.flush_async())
    assert list(rows(shop)) == [ids[2]]
    assert drain(shop, "a") == [0, 1, *range(3, 11)]


@pytest.mark.parametrize("is_stored", [False, True])
def test_sequence_survives_an_outage_within_a_batch(shop, monkeypatch, is_stored):
    calls = [shop.echo.options(sequence="a").call(number) for number in range(8)]
    calls[5] = shop.echo.options(sequence="a", limits=["unknown"]).call(5)
    ids = commit(shop, *calls)
    submit_rows = outbox.submit_rows

    async def fail_once(batch, client):
        is_failing = [job_id for job_id, _ in batch] == [ids[4]]
        if is_stored or not is_failing:
            await submit_rows(batch, client)
        if is_failing:
            monkeypatch.setattr(outbox, "submit_rows", submit_rows)
            raise Unavailable("no response")

    monkeypatch.setattr(outbox, "submit_rows", fail_once)
    with pytest.raises(Unavailable):
        shop.box.flush()
    shop.box.flush()
    assert drain(shop, "a") == [0, 1, 2, 3, 4, 6, 7]


@pytest.mark.parametrize("has_finished", [False, True])
def test_repeated_row_is_batched_with_its_successor(shop, monkeypatch, has_finished):
    ordered = shop.echo.options(sequence="a")
    commit(shop, ordered.call(0))
    with monkeypatch.context() as patch:
        patch.setattr(shop.box._rows, "delete", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            shop.box.flush()
    order = drain(shop, "a") if has_finished else []
    commit(shop, ordered.call(1), ordered.call(2))
    shop.box.flush()
    assert order + drain(shop, "a") == [0, 1, 2]


def test_large_arguments(shop):
    with inline(shop.app):
        (job_id,) = commit(shop, shop.echo.call("x" * 900_000))
        shop.box.flush()
        assert shop.echo.handle(job_id).result() == "x" * 900_000


async def test_concurrent_relays_and_oversized_batches(shop):
    ids = commit(shop, *(shop.echo.call("x" * 50_000) for _ in range(outbox.BATCH_ROWS + 1)))
    await asyncio.gather(shop.box.flush_async(), shop.box.flush_async())
    assert (jobs(shop), rows(shop)) == (ids, {})


def test_relay_interrupted_before_deleting(shop, monkeypatch):
    ids = commit(shop, shop.echo.call(1), shop.echo.options(delay=60).call("x" * 100_000))
    with monkeypatch.context() as patch:
        patch.setattr(shop.box._rows, "delete", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            shop.box.flush()
    assert jobs(shop) == list(rows(shop)) == ids
    shop.box.flush()
    assert (jobs(shop), rows(shop)) == (ids, {})


def test_invalid_row_keeps_its_error(shop):
    first, invalid, last = commit(shop, shop.echo.call(1), shop.echo.options(limits=["api"]).call(2), shop.echo.call(3))
    shop.box.flush()
    assert jobs(shop) == [first, last]
    assert "blixard limit set api" in rows(shop)[invalid]
    shop.app.client.limits.set("api", blixard.LimitRule(concurrency=1))
    update(shop, invalid, error=None)
    shop.box.flush()
    assert jobs(shop) == [first, invalid, last]


def test_damaged_rows_block_no_others(shop):
    chance = random.Random(0)
    texts = ["", "[" * 5000, '{"' + "\\u0000" * 5000 + '":1}', FIRST_FORMAT.partition('"jobs"')[0] + '"jobs":[]}']
    texts += [FIRST_FORMAT[:cut] + FIRST_FORMAT[cut + 3 :] for cut in chance.sample(range(len(FIRST_FORMAT)), 30)]
    *damaged, healthy = commit(shop, *map(shop.echo.call, range(len(texts) + 1)))
    for job_id, text in zip(damaged, texts, strict=True):
        update(shop, job_id, request=text)
    shop.box.flush()
    assert healthy in jobs(shop)
    assert sorted([*rows(shop), *jobs(shop)]) == [*damaged, healthy]
    assert all(error.isprintable() and len(error) <= outbox.MAX_ERROR_LENGTH for error in rows(shop).values())


def test_first_row_format_stays_readable(shop):
    (job_id,) = commit(shop, shop.echo.call(1))
    update(shop, job_id, request=FIRST_FORMAT)
    shop.box.flush()
    assert rows(shop) == {}
    assert shop.app.client.job(job_id).call == "echo(7)"


def test_a_row_cannot_submit_undeclared_code(shop):
    (job_id,) = commit(shop, shop.echo.call(1))
    update(shop, job_id, request=FIRST_FORMAT.replace(',"app":"shop"', ""))
    shop.box.flush()
    assert jobs(shop) == []
    assert "installed app" in rows(shop)[job_id]


def test_the_writer_warns_about_a_backlog(shop, caplog, monkeypatch):
    monkeypatch.setattr(outbox, "BACKLOG_ROWS", 4)
    monkeypatch.setattr(outbox, "ROWS_PER_CHECK", 3)
    warnings = []
    for number in range(10):
        if number == 8:
            shop.box.flush()
        commit(shop, shop.echo.call(number))
        warnings.append(caplog.text.count("more than 4 rows"))
    assert warnings == [0] * 6 + [1] * 4


async def test_rows_wait_for_the_quota(shop, caplog):
    shop.app.client.set_quota("default", waiting=3)
    ids = commit(shop, *map(shop.echo.call, range(5)))
    async with relaying(shop.app):
        await until_async(lambda: "QuotaExceeded" in caplog.text)
        assert (jobs(shop), rows(shop)) == (ids[:3], dict.fromkeys(ids[3:]))
        shop.app.client.set_quota("default", waiting=5)
        await until_async(lambda: "recovered" in caplog.text)
    assert jobs(shop) == ids


def test_rows_wait_at_the_class_cap(shop, monkeypatch):
    monkeypatch.setitem(placement.PlacementService.__init__.__kwdefaults__, "max_classes", 1)
    clock = FakeClock()
    with submitted(shop.app, clock=clock):
        waiting = shop.echo.submit(0)
        known, new = commit(shop, shop.echo.call(1), shop.echo.options(queue="new").call(2))
        with pytest.raises(LimitExceeded, match="MAX_CLASSES") as caught:
            shop.box.flush()
        assert caught.value.reason == "max_classes"
        assert rows(shop) == {new: None}
        for job_id in (waiting.id, known):
            shop.app.client.cancel(job_id)
        clock.advance(placement.RELOAD_SECONDS)
        shop.box.flush()
        assert new in jobs(shop)


def test_rows_wait_for_disk_space(shop, tmp_path, monkeypatch):
    disk = SimpleNamespace(total=1 << 40, free=1 << 20)
    monkeypatch.setattr(disk_space, "shutil", SimpleNamespace(disk_usage=lambda _: disk))
    ids = commit(shop, shop.echo.call(1))
    with blixard.App("relay", data_dir=tmp_path / "data").client as client, shop.app.using(client):
        with pytest.raises(StoreFull, match="reserve"):
            shop.box.flush()
        assert rows(shop) == dict.fromkeys(ids)
        disk.free = disk.total
        shop.box.flush()
        assert (jobs(shop), rows(shop)) == (ids, {})


async def test_rows_wait_during_an_outage(shop, caplog, monkeypatch):
    delays = []

    async def record(seconds):
        delays.append(seconds)
        await asyncio.sleep(0)

    monkeypatch.setattr(outbox, "asyncio", SimpleNamespace(sleep=record))
    monkeypatch.setattr("blixard.client.links.outage.START_SECONDS", 0)
    ids = commit(shop, shop.echo.call(1))
    with refusing_port() as port, blixard.App("down", server=f"http://127.0.0.1:{port}", patience=0).client as down:
        async with relaying(shop.app):
            with shop.app.using(down):
                await until_async(lambda: len(delays) >= 6)
                assert rows(shop) == dict.fromkeys(ids)
            await until_async(lambda: not rows(shop))
    assert delays[:6] == [0.4, 0.8, 1.6, 3.2, 5, 5]
    assert caplog.text.count("jobs wait: ServerUnreachable") == 1
    assert jobs(shop) == ids


@pytest.mark.integration
def test_rows_wait_for_an_accepted_token(shop, tmp_path, monkeypatch):
    ids = commit(shop, shop.echo.call(1))
    with running(tmp_path / "data") as server, blixard.App("owner", data_dir=tmp_path / "data").client as owner:
        reader, submitter, everything = (
            owner.create_token(CreateTokenRequest(name=scope, scopes=(scope,))).secret
            for scope in (Scope.READ, Scope.SUBMIT, Scope.OWNER)
        )

        def flush(token, namespace="default"):
            monkeypatch.setenv("BLIXARD_SERVER__NAMESPACE", namespace)
            with blixard.App("relay", server=server.url, token=token).client as client, shop.app.using(client):
                shop.box.flush()

        for refused in ((reader[:-4] + "0000",), (reader,), (everything, "missing"), (everything, "*")):
            with pytest.raises(blixard.CallerError):
                flush(*refused)
            assert rows(shop) == dict.fromkeys(ids)
        flush(submitter)
        assert [job.id for job in owner.jobs().jobs] == ids


def test_refusals(shop):
    uploaded = blixard.App("uploaded")
    for call, message in (
        (shop.echo.options(unique_key="key").call(1), "unique_key"),
        (shop.echo.options(allow_net=False).call(1), "allow_net=False cannot be enforced"),
        (shop.echo.call(), "missing a required argument"),
        (shop.echo(1), "one call"),
        (blixard.group(shop.echo.call(1)), "one call"),
        (uploaded.job(echo).call(1), "of the app 'shop'"),
    ):
        with pytest.raises(blixard.InvalidRequest, match=message):
            commit(shop, call)
    with pytest.raises(blixard.InvalidRequest, match="installed app"):
        Outbox(uploaded, declarative_base(), shop.engine)


def test_table_with_another_name(shop):
    base = declarative_base()
    box = Outbox(shop.app, base, shop.engine, table="pending_jobs")
    base.metadata.create_all(shop.engine)
    with Session(shop.engine) as session, session.begin():
        job_id = box.add(session, shop.echo.call(1))
        assert session.scalars(sa.text("SELECT id FROM pending_jobs")).all() == [job_id]
    box.flush()
    assert jobs(shop) == [job_id]


@pytest.mark.parametrize("has_default", [False, True])
def test_session_with_binds(shop, has_default):
    base = declarative_base()

    class Order(base):
        __tablename__ = "orders"
        id = sa.Column(sa.Integer, primary_key=True)

    box = Outbox(shop.app, base, shop.engine)
    default = sa.create_engine("sqlite://") if has_default else None
    session = scoped_session(sessionmaker(default, binds={base: shop.engine}))
    job_id = box.add(session, shop.echo.call(1))
    assert session.get_bind(Order) is shop.engine
    session.commit()
    assert list(rows(shop)) == [job_id]


@pytest.mark.parametrize("driver", ["sqlite", "sqlite+aiosqlite"])
async def test_handle_of_a_row(shop, driver):
    app = blixard.App("shop", installed=True, client=shop.app.client)
    engine = shop.engine if driver == "sqlite" else create_async_engine(shop.engine.url.set(drivername=driver))
    Outbox(app, declarative_base(), engine)
    waiting, rejected = commit(shop, shop.echo.options(queue="mail").call(1), shop.echo.call(2))
    update(shop, rejected, error="no such limit")
    detail = dict(app.handle(waiting).detail())
    assert (detail["state"], detail["queue"]) == ("pending", "mail")
    assert app.handle(rejected).state() == "failed"
    with pytest.raises(blixard.JobNotFound):
        app.handle("unknown").detail()
    with pytest.raises(blixard.JobNotFound) as caught:
        app.handle(rejected).cancel()
    assert "no such limit" in caught.value.hint


async def test_result_waits_for_the_relay(shop):
    with inline(shop.app), shop.app.using(shop.app.client):
        (job_id,) = commit(shop, shop.echo.call(7))
        handle = shop.echo.handle(job_id)
        with pytest.raises(blixard.WaitTimedOut, match="still in the outbox"):
            handle.result(0.01)
        result = asyncio.create_task(handle.result_async())
        async with relaying(shop.app):
            assert await result == 7


async def test_relay_reports_and_logs(shop, capsys, monkeypatch):
    monkeypatch.setattr(relay_monitoring, "MEASURE_SECONDS", 0)
    shop.app.client.set_quota("default", waiting=1)
    commit(shop, shop.echo.options(limits=["api"]).call(0), *map(shop.echo.call, range(3)))
    async with relaying(shop.app):
        (app,) = await until_async(shop.app.client.apps)
        (report,) = app.outboxes
        assert (report.name, report.waiting, report.rejected) == ("blixard_outbox", 2, 1)
        assert "QuotaExceeded" in report.error
        assert report.oldest_at is not None
        shop.app.client.set_quota("default", waiting=5)
        await until_async(lambda: shop.app.client.apps()[0].outboxes[0].oldest_at is None)
    events = [json.loads(line) for line in capsys.readouterr().err.splitlines() if '"logger": "outbox"' in line]
    assert [event["level"] for event in events] == ["error", "warning", "warning"]


async def test_polls_are_not_traced(shop):
    from opentelemetry.sdk.trace import TracerProvider  # The environments of scripts/test-versions lack it.

    tracer = TracerProvider(shutdown_on_exit=False).get_tracer("database")
    recorded = []
    sa.event.listen(
        shop.engine, "after_cursor_execute", lambda *_: recorded.append(tracer.start_span("q").is_recording())
    )
    async with relaying(shop.app):
        await until_async(lambda: recorded)
    rows(shop)
    assert recorded.count(True) == 1


async def test_relay_replaces_a_read_only_connection(shop):
    commit(shop, shop.echo.call(1))
    with shop.engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA query_only = 1")
    with pytest.raises(sa.exc.OperationalError, match="readonly"):
        await shop.box.flush_async()
    await shop.box.flush_async()
    assert rows(shop) == {}


@pytest.mark.parametrize("pool", ["static", "exhausted"])
def test_a_handle_leaves_the_pool_alone(tmp_path, pool):
    if pool == "static":
        engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
    else:
        engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", pool_size=1, max_overflow=0, pool_timeout=0.1)
    app = blixard.App("shop", installed=True)
    base = declarative_base()
    shop = SimpleNamespace(engine=engine, box=Outbox(app, base, engine), echo=app.job(echo))
    base.metadata.create_all(engine)
    with inline(app), Session(engine) as session:
        (first,) = commit(shop, shop.echo.call(1))
        second = shop.box.add(session, shop.echo.call(2))
        session.flush()
        with pytest.raises(blixard.JobNotFound):
            app.handle("unknown").state()
        assert app.handle(first).state() == "pending"
        session.commit()
    assert rows(shop).keys() == {first, second}
    engine.dispose()


@pytest.mark.integration
def test_rows_wait_for_the_pinned_store(shop, tmp_path, monkeypatch):
    (job_id,) = commit(shop, shop.echo.call(1))

    def flush(store_id):
        monkeypatch.setenv("BLIXARD_STORAGE__ID", store_id)
        with blixard.Client(lambda: blixard.open_client(server=server.url)) as client, shop.app.using(client):
            shop.box.flush()

    with running(tmp_path / "data") as server:
        with pytest.raises(Unavailable, match="store_other"):
            flush("store_other")
        assert rows(shop) == {job_id: None}
        flush(find_store_id(tmp_path / "data"))
    assert rows(shop) == {}
