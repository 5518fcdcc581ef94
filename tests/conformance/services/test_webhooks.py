"""Webhooks at a real receiver, on every store: signed, in order, again until acknowledged, and only
where they may go.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from importlib.resources import files
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from blixard.config.settings import Settings, StorageSettings, WebhookSettings
from blixard.core.services.automation import webhook_transport, webhooks
from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.repositories.webhooks import StoredWebhook
from blixard.core.storage.sealing import KeySource
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.event import EventType
from blixard.domain.network.webhook import encode_secret
from blixard.domain.retry import RetryPolicy
from blixard.domain.schedule import Schedule, Timing
from blixard.errors import Conflict, InvalidRequest, LimitExceeded, ScheduleNotFound, WebhookNotFound
from blixard.infrastructure import ProductionInfrastructureFactory
from blixard.protocol.events import StreamEvent
from blixard.protocol.schedules import PutScheduleRequest, RunScheduleRequest
from blixard.protocol.webhooks import DeliveryView, WebhookView
from blixard.testing.clock import FakeClock
from tests.conformance.services.conftest import STORES, make_store
from tests.conformance.services.receiver import GOOD, Receiver, answer
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, failed, make_spec, submit
from tests.migrated_store import copy_migrated_store
from tests.passing_time import let_time_pass
from tests.support.webhooks import add, send
from tests.waiting import PATIENCE


def build(kind: str, directory: Path, clock: FakeClock, *, allow_private: bool = True) -> ControlPlane:
    return build_control_plane(
        make_store(kind, directory),
        LocalBlobStore(directory / "blobs"),
        LocalLogStore(directory / "logs"),
        ControlPlaneConfig(data_dir=directory, allow_private_webhooks=allow_private),
        clock,
    )


@pytest.fixture(params=STORES)
async def plane(request: pytest.FixtureRequest, tmp_path: Path, clock: FakeClock) -> AsyncIterator[ControlPlane]:
    plane = build(request.param, tmp_path, clock)
    await plane.open()
    yield plane
    await plane.maintenance._sender.stop()
    await plane.close()


async def cancelled(plane: ControlPlane, count: int = 1, name: str = "noop") -> list[str]:
    ids = await submit(plane, count, spec=make_spec(name))
    for job in ids:
        await plane.commands.cancel_job(NAMESPACE, job)
    return ids


async def view(plane: ControlPlane) -> WebhookView:
    (found,) = await plane.webhooks.webhooks(NAMESPACE)
    return found


async def has_delivered(plane: ControlPlane) -> bool:
    return any(webhook.delivered for webhook in await plane.webhooks.webhooks(NAMESPACE))


async def test_events_arrive_signed_in_order_and_once(plane: ControlPlane) -> None:
    await cancelled(plane, 2)  # before it was added
    async with Receiver() as receiver:
        secret = (await add(plane, receiver.url)).secret
        jobs = await cancelled(plane, 5)
        assert await send(plane) == 5
        assert await send(plane) == 0
        assert [message.job for message in receiver.messages] == jobs
        assert {message.kind for message in receiver.messages} == {"job.cancelled"}
        assert all(message.is_signed_with(secret) for message in receiver.messages)
        assert not receiver.messages[0].is_signed_with(encode_secret(b"x" * 32))
        assert len({message.id for message in receiver.messages}) == 5
        assert ((await view(plane)).delivered, (await view(plane)).problem) == (5, None)


async def test_a_message_costs_one_commit_and_no_connection(plane):
    async with Receiver(per_connection=10) as receiver:
        await add(plane, receiver.url, events=(EventType.SUBMITTED,))
        jobs = await submit(plane, 25)
        database = plane.database
        with (
            mock.patch.object(database, "write", wraps=database.write) as write,
            mock.patch.object(database, "transaction", wraps=database.transaction) as transaction,
        ):
            assert await send(plane) == 25
    assert (write.call_count + transaction.call_count, receiver.connections) == (25, 3)
    assert [message.job for message in receiver.messages] == jobs
    assert [each.status for each in await plane.webhooks.deliveries(NAMESPACE, "hook")] == [204] * 25


async def test_a_message_is_repeated_at_once_only_one_time(monkeypatch):
    monkeypatch.setattr(webhook_transport, "IDLE_SECONDS", 600)
    is_broken = False
    transport = webhook_transport.HttpWebhookTransport(allow_private=True)
    async with Receiver(lambda _: b"" if is_broken else GOOD, per_connection=2) as receiver:
        await asyncio.gather(*(transport.post(receiver.url, {}, b"{}") for _ in range(5)))
        is_broken = True
        result = await transport.post(receiver.url, {}, b"{}")
        await transport.close()
    assert (result.status, len(receiver.messages)) == (None, 5 + 2)


async def test_a_new_connection_that_is_closed_without_an_answer_is_a_failure(plane):
    async with Receiver(lambda _: b"") as receiver:
        await add(plane, receiver.url)
        await cancelled(plane)
        assert await send(plane) == 0
    assert (len(receiver.messages), (await view(plane)).attempt) == (1, 1)


async def test_a_restored_store_repeats_no_message_id(tmp_path, clock):
    async def send_one():
        plane = build_control_plane(SqliteDatabase(database), *stores, config, clock)
        await plane.open()
        try:
            if await plane.webhooks.webhooks(NAMESPACE):
                clock.advance(1)
                await cancelled(plane)
            else:
                await add(plane, receiver.url)
            await send(plane)
        finally:
            await plane.close()

    database = copy_migrated_store(tmp_path / "blixard.db")
    stores = LocalBlobStore(tmp_path / "blobs"), LocalLogStore(tmp_path / "logs")
    config = ControlPlaneConfig(data_dir=tmp_path, allow_private_webhooks=True)
    async with Receiver() as receiver:
        await send_one()
        backup = database.read_bytes()
        await send_one()
        database.write_bytes(backup)
        await send_one()
    before, after = (message.id.split(".") for message in receiver.messages)
    assert before[:2] == after[:2]
    assert before != after


async def test_an_event_before_the_upgrade_keeps_its_id(plane):
    migration = (files("blixard.core.storage") / "migrations" / "0070_retries.sql").read_text()
    async with Receiver() as receiver:
        hook = (await add(plane, receiver.url)).webhook.id
        await cancelled(plane)
        await plane.database.write(Statement("upgrade", migration.splitlines()[-1].rstrip(";")), {})
        await cancelled(plane)
        await send(plane)
    assert [message.id for message in receiver.messages] == [f"{hook}.2", f"{hook}.4.20250615150640000000"]


async def test_only_the_chosen_events_are_sent(plane: ControlPlane) -> None:
    async with Receiver() as receiver:
        await add(plane, receiver.url, events=(EventType.SUBMITTED,), job_name="mine")
        await cancelled(plane, 3, "other")
        (job,) = await cancelled(plane, 1, "mine")
        assert await send(plane) == 1
        assert [(message.kind, message.job) for message in receiver.messages] == [("job.submitted", job)]


async def test_a_receiver_that_fails_is_tried_again_later_with_the_same_id(
    plane: ControlPlane, clock: FakeClock
) -> None:
    async with Receiver(lambda n: GOOD if n > 2 else answer("500 Oops", b"no disk")) as receiver:
        await add(plane, receiver.url)
        jobs = await cancelled(plane, 2)
        assert await send(plane) == 0
        assert await send(plane) == 0
        assert len(receiver.messages) == 1  # it is given time
        assert 1e6 <= (await plane.maintenance._sender.next_at() or 0) - clock.now() <= 1.2e6
        found = await view(plane)
        assert (found.attempt, found.problem, found.state) == (1, "500: no disk", "active")
        clock.advance(1.5)
        assert await send(plane) == 0
        clock.advance(10)
        assert await send(plane) == 2
        assert [message.job for message in receiver.messages] == [jobs[0], jobs[0], jobs[0], jobs[1]]
        assert len({message.id for message in receiver.messages}) == 2
        assert len({message.body for message in receiver.messages}) == 2  # its timestamp is the event's
        tried = await plane.webhooks.deliveries(NAMESPACE, "hook")
        assert [(each.status, each.attempt) for each in tried] == [(204, 1), (204, 3), (500, 2), (500, 1)]


async def test_a_receiver_is_left_alone_for_as_long_as_it_asks(plane: ControlPlane, clock: FakeClock) -> None:
    busy = answer("429 Slow", **{"Retry-After": "20"})
    async with Receiver(lambda n: GOOD if n > 1 else busy) as receiver:
        await add(plane, receiver.url)
        await cancelled(plane)
        assert await send(plane) == 0
        clock.advance(19)
        assert await send(plane) == 0
        assert len(receiver.messages) == 1
        clock.advance(2)
        assert await send(plane) == 1


async def test_the_status_decides_whatever_the_body_is(plane: ControlPlane) -> None:
    broken = {"Content-Encoding": "gzip"}
    plan = {1: answer("200 OK", b"no gzip", **broken), 2: answer("500 Oops", b"no gzip", **broken)}
    async with Receiver(plan.get) as receiver:
        await add(plane, receiver.url)
        await cancelled(plane, 2)
        assert await send(plane) == 1
        assert (await view(plane)).problem == "500"


async def test_a_webhook_whose_key_is_gone_says_so_and_waits(plane: ControlPlane, clock: FakeClock) -> None:
    """As after a restore: a backup has no keys."""
    async with Receiver() as receiver:
        await add(plane, receiver.url)
        await cancelled(plane)
        plane.webhooks._keys = KeySource(None)
        assert await send(plane) == 0
        found = await view(plane)
        assert (found.attempt, found.state, receiver.messages) == (1, "active", [])
        assert "encrypted with the key" in (found.problem or "")


async def test_a_receiver_that_fails_for_days_is_dead_until_it_is_resumed(
    plane: ControlPlane, clock: FakeClock
) -> None:
    async with Receiver(lambda _: answer("503 Busy")) as receiver:
        await add(plane, receiver.url)
        jobs = await cancelled(plane, 2)
        while (await view(plane)).state == "active":
            await send(plane)
            clock.advance(6 * 3600)
        tries = len(receiver.messages)
        assert 10 < tries < 20
        assert await send(plane) == 0
        assert len(receiver.messages) == tries
        receiver.plan = lambda _: GOOD
        assert (await plane.webhooks.resume(NAMESPACE, "hook")).state == "active"
        assert await send(plane) == 2
        assert [message.job for message in receiver.messages[tries:]] == jobs


async def test_a_receiver_that_is_gone_is_dead_at_once(plane: ControlPlane) -> None:
    async with Receiver(lambda _: answer("410 Gone")) as receiver:
        await add(plane, receiver.url)
        await cancelled(plane)
        await send(plane)
        assert (await view(plane)).state == "dead"


async def test_one_that_hangs_holds_up_nobody_else(plane: ControlPlane) -> None:
    async with Receiver(lambda _: None) as hanging, Receiver() as good:
        await add(plane, hanging.url, "hanging")
        await add(plane, good.url, "good")
        await cancelled(plane)
        sender = plane.maintenance._sender
        await sender.run_once()
        async with asyncio.timeout(PATIENCE):
            while not (hanging.messages and await has_delivered(plane)):  # noqa: ASYNC110 - a socket rings no bell
                await asyncio.sleep(0.01)
        let_time_pass(webhook_transport.RESPONSE_TIMEOUT)
        await asyncio.wait_for(sender.finish(), PATIENCE)
        problems = {found.name: found.problem for found in await plane.webhooks.webhooks(NAMESPACE)}
        assert problems == {"hanging": "timed out waiting for a response", "good": None}


async def test_an_event_that_breaks_the_sender_holds_up_nobody_else(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = plane.webhooks.send_event

    async def break_over_one(webhook: StoredWebhook, event: StreamEvent) -> tuple[DeliveryView, float]:
        if webhook.name == "first":
            raise ValueError("what nobody has thought of")
        return await usual(webhook, event)

    monkeypatch.setattr(plane.webhooks, "send_event", break_over_one)
    async with Receiver() as receiver:
        for name in ("first", "second"):
            await add(plane, receiver.url, name)
        await cancelled(plane)
        assert await send(plane) == 1
        assert len(receiver.messages) == 1


async def test_redirects_are_not_followed(plane: ControlPlane) -> None:
    async with Receiver() as target, Receiver(lambda _: answer("307 Elsewhere", Location=target.url)) as receiver:
        await add(plane, receiver.url)
        await cancelled(plane)
        assert await send(plane) == 0
        assert target.messages == []
        assert (await view(plane)).problem == "307: redirects are not followed"


async def test_nobody_there_is_told(plane: ControlPlane) -> None:
    with socket.socket() as silent:  # it has the port, so nobody else gets it, and does not listen
        silent.bind(("127.0.0.1", 0))
        await add(plane, f"http://127.0.0.1:{silent.getsockname()[1]}/hook")
        await cancelled(plane)
        assert await send(plane) == 0
    assert (await view(plane)).problem == "Connection refused"


async def test_a_sender_that_dies_before_it_notes_the_acknowledgement_sends_again(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What kill -9 leaves: the message has arrived and the store does not know."""
    async with Receiver() as receiver:
        await add(plane, receiver.url)
        (job,) = await cancelled(plane)
        repository = plane.maintenance._sender._webhooks
        original = repository.advance

        async def die(*args: object, **kwargs: object) -> bool:
            raise asyncio.CancelledError

        monkeypatch.setattr(repository, "advance", die)
        await plane.maintenance._sender.run_once()
        await asyncio.gather(*plane.maintenance._sender._tasks.values(), return_exceptions=True)
        await plane.maintenance._sender.stop()
        monkeypatch.setattr(repository, "advance", original)
        assert await send(plane) == 1
        assert [message.job for message in receiver.messages] == [job, job]
        assert len({message.id for message in receiver.messages}) == 1


async def test_a_test_message_tells_at_once_and_changes_nothing(plane: ControlPlane) -> None:
    async with Receiver(lambda n: GOOD if n == 1 else answer("400 Bad")) as receiver:
        secret = (await add(plane, receiver.url)).secret
        before = await view(plane)
        assert (await plane.webhooks.test(NAMESPACE, "hook")).status == 204
        assert (await plane.webhooks.test(NAMESPACE, "hook")).status == 400
        assert receiver.messages[0].kind == "test"
        assert receiver.messages[0].is_signed_with(secret)
        assert await view(plane) == before


async def test_the_newest_deliveries_are_kept(plane: ControlPlane) -> None:
    async with Receiver() as receiver:
        await add(plane, receiver.url, events=(EventType.SUBMITTED,))
        await submit(plane, webhooks.DEFAULT_DELIVERY_LIMIT + 5)
        assert await send(plane) == webhooks.DEFAULT_DELIVERY_LIMIT + 5
        kept = await plane.webhooks.deliveries(NAMESPACE, "hook", limit=1000)
        assert len(kept) == webhooks.DEFAULT_DELIVERY_LIMIT
        assert kept[0].message == receiver.messages[-1].id


async def test_the_secret_is_sealed_and_shown_once(plane: ControlPlane, tmp_path: Path) -> None:
    reply = await add(plane, "http://127.0.0.1:9/x")
    stored = (await plane.maintenance._sender._webhooks.list_all(NAMESPACE))[0].secret
    assert reply.secret.removeprefix("whsec_")[:20] not in stored
    assert not any("whsec" in str(found) for found in await plane.webhooks.webhooks(NAMESPACE))


async def test_names_are_taken_once_and_removed(plane: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> None:
    await add(plane, "http://127.0.0.1:9/x")
    with pytest.raises(Conflict):
        await add(plane, "http://127.0.0.1:9/y")
    monkeypatch.setattr(webhooks, "MAX_WEBHOOKS", 1)
    with pytest.raises(LimitExceeded, match="MAX_WEBHOOKS"):
        await add(plane, "http://127.0.0.1:9/y", "other")
    await plane.webhooks.remove(NAMESPACE, "hook")
    for call in (plane.webhooks.remove, plane.webhooks.test, plane.webhooks.resume, plane.webhooks.deliveries):
        with pytest.raises(WebhookNotFound):
            await call(NAMESPACE, "hook")


@pytest.mark.parametrize(
    "url",
    [
        "http://127.0.0.1/x",
        "http://localhost:8000/x",
        "http://mine.localhost./x",
        "http://[::1]/x",
        "http://10.1.2.3/x",
        "http://169.254.169.254/latest/meta-data",
        "http://[::ffff:127.0.0.1]/x",
        "http://[64:ff9b::7f00:1]/x",
        "http://[fe80::1]/x",
        "http://0.0.0.0/x",
        "ftp://example.com/x",
        "http://user:secret@example.com/x",
        "not a url",
        "http:///x",
        "http://example.com:99999/x",
    ],
)
async def test_where_nothing_may_be_sent_nothing_can_be_added(tmp_path: Path, clock: FakeClock, url: str) -> None:
    plane = build("sqlite-memory", tmp_path, clock, allow_private=False)
    await plane.open()
    with pytest.raises(InvalidRequest) as caught:
        await add(plane, url)
    assert caught.value.field == "url"
    assert caught.value.hint
    await plane.close()


async def test_a_name_that_leads_inside_is_refused_when_it_is_sent_to(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _host, *rest, **options: resolve("127.0.0.1", *rest, **options))
    plane = build("sqlite-memory", tmp_path, clock, allow_private=False)
    await plane.open()
    async with Receiver() as receiver:
        await add(plane, f"http://inside.example:{receiver.port}/x")
        await cancelled(plane)
        assert await send(plane) == 0
        assert receiver.messages == []
        problem = (await view(plane)).problem or ""
        assert "private network" in problem
        assert "webhooks.allow_private" in problem
    await plane.close()


async def test_the_setting_opens_private_addresses(tmp_path: Path) -> None:
    for allow in (False, True):
        settings = Settings(
            storage=StorageSettings(data_dir=tmp_path / str(allow)), webhooks=WebhookSettings(allow_private=allow)
        )
        plane = ProductionInfrastructureFactory(settings).create_control_plane()
        assert plane.webhooks._allow_private is allow


async def test_no_events_are_refused(plane: ControlPlane) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await add(plane, "http://127.0.0.1:9/x", events=())
    assert caught.value.field == "events"


async def test_a_webhook_hears_of_the_jobs_of_a_schedule_whatever_they_are_called(plane: ControlPlane) -> None:
    schedule = Schedule(spec=make_spec("report.py"), timing=Timing(cron="0 3 * * *"))
    async with Receiver() as receiver:
        with pytest.raises(ScheduleNotFound):
            await add(plane, receiver.url, schedule="nightly")
        await plane.schedules.put(NAMESPACE, "nightly", PutScheduleRequest(schedule=schedule))
        await add(plane, receiver.url, schedule="nightly")
        await cancelled(plane, 1, "report.py")
        run = (await plane.schedules.run(NAMESPACE, "nightly", RunScheduleRequest())).id
        await plane.commands.cancel_job(NAMESPACE, run)
        assert await send(plane) == 1
        assert receiver.messages[0].job == run
        assert msgspec.json.decode(receiver.messages[0].body)["data"]["schedule"] == "nightly"


async def test_a_message_says_why_a_job_failed(plane: ControlPlane) -> None:
    worker = ScriptedWorker(plane)
    await worker.register()
    async with Receiver() as receiver:
        await add(plane, receiver.url, events=(EventType.RETRIED, EventType.FAILED, EventType.COMPLETED))
        await submit(plane)
        await worker.finish(await worker.claim_one(), failed())
        await submit(plane, spec=make_spec(retry=RetryPolicy(retries=1, delay=10)))
        await worker.finish(await worker.claim_one(), failed())
        await submit(plane)
        await worker.finish(await worker.claim_one())
        assert await send(plane) == 3
        told = [msgspec.json.decode(message.body)["data"] for message in receiver.messages]
        assert [(event["type"], event["reason"]) for event in told] == [
            ("failed", "ValueError: no"),
            ("retried", "ValueError: no"),
            ("completed", None),
        ]
