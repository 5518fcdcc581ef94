"""Waits never take a client's last connections."""

import asyncio

import pytest

from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.protocol.transport import connections, plain_http, reserving
from tests.support.live_api import live_api
from tests.unit.execution.worker.fakes import command_spec
from tests.waiting import until_async


async def follow_events(client, _):
    async for _ in client.stream_events(follow=True):
        pass


WAITS = {
    "result": lambda client, job_id: client.result(job_id),
    "logs": lambda client, job_id: client.logs(job_id, wait=60),
    "stream": lambda client, job_id: client.stream(job_id, wait=60),
    "events": follow_events,
}


@pytest.mark.parametrize("kind", WAITS)
async def test_a_submission_passes_waiting_calls(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(connections, "MAX_CONNECTIONS", 3)
    monkeypatch.setattr(plain_http, "MAX_CONNECTIONS", 3)
    monkeypatch.setattr(reserving, "MAX_LONG_POLLS", 2)
    monkeypatch.setattr("blixard.client.links.http_link.POLL_SECONDS", 60)
    async with live_api(tmp_path) as live, HttpClient(ServerAddress(socket=live.socket)) as client:
        job_id = await client.submit(command_spec())
        waits = [asyncio.create_task(WAITS[kind](client, job_id)) for _ in range(6)]
        try:
            await until_async(lambda: live.api.plane._core.subscriptions._size >= connections.MAX_CONNECTIONS)
            await asyncio.wait_for(client.submit(command_spec()), 50)  # Before any poll ends.
            assert not any(wait.done() for wait in waits)
        finally:
            for wait in waits:
                wait.cancel()
            await asyncio.gather(*waits, return_exceptions=True)
