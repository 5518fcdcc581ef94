"""The event stream as it travels: blocks, places, heartbeats, ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest

from blixard.core.storage.database import Statement
from blixard.protocol.events import StreamEvent
from blixard.server.api import events
from blixard.system.local_peers import PeerKind
from tests.unit.server.api.harness import Api
from tests.waiting import PATIENCE

Blocks = list[dict[str, str]]
DELETE = Statement("delete", "DELETE FROM events WHERE seq < :before")


def blocks(text: str) -> Blocks:
    return [
        dict(line.partition(": ")[::2] for line in block.split("\n") if not line.startswith(":"))
        for block in text.split("\n\n")
        if block
    ]


async def test_what_there_is_comes_as_events_with_ids_and_then_the_end(api: Api) -> None:
    one, two = await api.submit(2)
    answer = await api.client.get("/events", params={"follow": "false"})
    assert answer.headers["content-type"] == "text/event-stream"
    assert answer.headers["cache-control"] == "no-store"
    start, first, second, beat, end = blocks(answer.text)
    assert start == {"retry": "1000", "id": "0"}
    assert (first["id"], first["event"], second["id"]) == ("1", "submitted", "2")
    decoded = [msgspec.json.decode(block["data"], type=StreamEvent) for block in (first, second)]
    assert [event.job_id for event in decoded] == [one, two]
    assert (beat, end["event"]) == ({"id": "2"}, "end")


async def test_stored_events_are_sent_without_a_pause(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "BATCH_SECONDS", 10 * PATIENCE)
    await api.submit(600)
    answer = await asyncio.wait_for(api.client.get("/events", params={"follow": "false", "after": "0"}), PATIENCE)
    assert answer.text.count("event: submitted") == 600


async def test_asking_for_the_headers_alone_follows_nothing(api: Api) -> None:
    answer = await asyncio.wait_for(api.client.head("/events"), PATIENCE)
    assert (answer.status_code, answer.headers["content-type"], answer.content) == (200, "text/event-stream", b"")
    assert api.plane.events.followers == 0


async def test_the_header_goes_before_the_parameter(api: Api) -> None:
    await api.submit(3)
    answer = await api.client.get("/events", params={"follow": "false", "after": "0"}, headers={"Last-Event-ID": "2"})
    assert [block["id"] for block in blocks(answer.text) if block.get("event") == "submitted"] == ["3"]


@pytest.mark.parametrize(
    ("parameters", "headers", "field"),
    [
        ({"after": "-1"}, {}, "after"),
        ({"after": "x"}, {}, "after"),
        ({"type": "exploded"}, {}, "type"),
        ({"job": "no id"}, {}, "job"),
        ({"follow": "maybe"}, {}, "follow"),
        ({}, {"Last-Event-ID": "x"}, "Last-Event-ID"),
        ({}, {"Last-Event-ID": "9" * 30}, "Last-Event-ID"),
    ],
)
async def test_what_is_wrong_is_refused_before_anything_streams(
    api: Api, parameters: dict[str, str], headers: dict[str, str], field: str
) -> None:
    answer = await api.client.get("/events", params={"follow": "false", **parameters}, headers=headers)
    assert answer.status_code == 400
    assert field in (answer.json()["field"] or "")


async def test_a_place_that_is_gone_is_410(api: Api) -> None:
    await api.submit(5)
    await api.plane.database.write(DELETE, {"before": 4})
    answer = await api.client.get("/events", params={"after": "1", "follow": "false"})
    assert (answer.status_code, answer.json()["code"], answer.json()["extra"]["oldest"]) == (410, "events_gone", "4")


async def test_reading_needs_a_token(api: Api) -> None:
    token = await api.token("worker")
    assert (await api.tcp.get("/events", params={"follow": "false"})).status_code == 401
    assert (await api.client.get("/events", params={"follow": "false"}, headers=token)).status_code == 403
    reader = await api.token("read")
    assert (await api.client.get("/events", params={"follow": "false"}, headers=reader)).status_code == 200


class Follower:
    """A connection that takes as much as it is told to."""

    def __init__(self, api: Api, query: bytes = b"") -> None:
        self.sent: asyncio.Queue[bytes] = asyncio.Queue()
        self.room = asyncio.Semaphore(1_000_000)
        self.gone = asyncio.Event()
        scope = {
            "type": "http", "method": "GET", "path": "/api/v1/events", "raw_path": b"/api/v1/events",
            "query_string": query,
            "headers": [(b"host", b"127.0.0.1:3020")], "client": ("127.0.0.1", 1), "server": ("127.0.0.1", 3020),
            "scheme": "http", "http_version": "1.1", "root_path": "", "asgi": {"version": "3.0"}, "extensions": {},
            "state": {"peer": PeerKind.HOST},
        }  # fmt: skip
        self.task = asyncio.create_task(api.local(scope, self._receive, self._send))  # type: ignore[arg-type]  # a plain ASGI scope

    async def _receive(self) -> dict[str, object]:
        await self.gone.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: dict[str, object]) -> None:
        await self.room.acquire()
        body = message.get("body", b"")
        assert isinstance(body, bytes)
        self.sent.put_nowait(body)

    async def pieces(self) -> AsyncIterator[str]:
        while True:
            yield (await asyncio.wait_for(self.sent.get(), PATIENCE)).decode()

    async def until(self, word: str) -> str:
        text = ""
        async for piece in self.pieces():
            text += piece
            if word in text:
                break
        return text


async def test_a_follower_hears_what_happens_and_leaves_nothing_behind(api: Api) -> None:
    follower = Follower(api)
    await follower.until("retry")
    (job,) = await api.submit()
    assert job in await follower.until(job)
    follower.gone.set()
    await asyncio.wait_for(follower.task, PATIENCE)
    assert api.plane.events.followers == 0


async def test_silence_is_filled_with_heartbeats_that_move_the_place_on(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "HEARTBEAT_SECONDS", 0.05)
    follower = Follower(api, b"type=failed")
    await follower.until("retry")
    await api.submit(7)
    text = await follower.until("id: 7")
    assert ": heartbeat" in text
    assert "submitted" not in text
    follower.gone.set()
    await asyncio.wait_for(follower.task, PATIENCE)


async def test_a_stopping_server_says_so_and_ends(api: Api) -> None:
    follower = Follower(api)
    await follower.until("retry")
    await api.local.waits.stop()
    assert "the server is stopping" in await follower.until("event: end")
    await asyncio.wait_for(follower.task, PATIENCE)


async def test_a_slow_follower_holds_one_page_and_loses_nothing(api: Api) -> None:
    follower = Follower(api, b"after=0")
    await follower.until("retry")
    follower.room = asyncio.Semaphore(0)
    for _ in range(3):
        await api.submit(900)
    assert follower.sent.qsize() == 0  # whatever happened, the connection waits with what it was sending
    follower.room = asyncio.Semaphore(1_000_000)
    follower.gone.clear()
    follower.task.cancel()
    await asyncio.gather(follower.task, return_exceptions=True)
    again = Follower(api, b"after=0")
    text = await again.until("id: 2700\n")
    assert text.count("event: submitted") == 2700
    again.gone.set()
    await asyncio.wait_for(again.task, PATIENCE)


async def test_a_follower_that_leaves_is_noticed_although_events_never_pause(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "HEARTBEAT_SECONDS", 0.001)
    follower = Follower(api)
    await follower.until("retry")
    follower.gone.set()
    await asyncio.wait_for(follower.task, PATIENCE)
    assert api.plane.events.followers == 0
