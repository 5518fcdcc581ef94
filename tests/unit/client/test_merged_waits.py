"""Many waits for single jobs share requests."""

import asyncio

import pytest

from blixard.client.http import HttpClient
from blixard.client.links import http_link, merged_waits
from blixard.client.links.http_link import ServerAddress
from blixard.client.links.link import Request
from blixard.client.links.merged_waits import MergedWaits
from blixard.errors import InvalidRequest, JobNotFound, WaitTimedOut
from blixard.protocol import routes
from blixard.protocol.jobs import WaitReply, WaitRequest
from blixard.protocol.transport import connections, plain_http, reserving
from tests.support.live_api import live_api
from tests.unit.execution.worker.fakes import command_spec
from tests.waiting import until_async


def start_waits(send, ids):
    merged = MergedWaits(send)
    requests = [Request(routes.WAIT, WaitRequest(ids=[each], wait=8), None, 8, True, None, {}) for each in ids]
    return [asyncio.create_task(merged.wait(request, request.body.ids[0])) for request in requests]


async def test_more_results_than_connections_are_awaited_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "MAX_CONNECTIONS", 4)
    monkeypatch.setattr(plain_http, "MAX_CONNECTIONS", 4)
    monkeypatch.setattr(reserving, "MAX_LONG_POLLS", 2)
    monkeypatch.setattr(http_link, "MAX_SEPARATE_WAITS", 1)
    async with live_api(tmp_path) as live, HttpClient(ServerAddress(socket=live.socket)) as client:
        ids = [await client.submit(command_spec()) for _ in range(10)]
        async with asyncio.TaskGroup() as tasks:
            waits = [tasks.create_task(client.result(job_id)) for job_id in ids]
            with pytest.raises(JobNotFound):
                await client.result("missing")
            with pytest.raises(WaitTimedOut):
                await client.result(ids[0], timeout=0.01)
            await until_async(lambda: live.api.plane._core.subscriptions._size == len(ids))
            for job_id in ids:
                await client.cancel(job_id)
        assert [wait.result().id for wait in waits] == ids


async def test_a_request_has_a_limited_number_of_jobs(monkeypatch):
    monkeypatch.setattr(merged_waits, "MAX_MERGED_JOBS", 2)
    sizes = []

    async def send(request):
        sizes.append(len(request.body.ids))
        return WaitReply(ended=[])

    await asyncio.gather(*start_waits(send, "abcde"))
    assert sorted(sizes) == [1, 2, 2]


async def test_an_error_reaches_only_its_own_call():
    async def send(request):
        if "b" in request.body.ids:
            raise InvalidRequest("invalid ID")
        assert request.until is None
        return WaitReply(ended=[])

    replies = await asyncio.gather(*start_waits(send, "abc"), return_exceptions=True)
    assert list(map(type, replies)) == [WaitReply, InvalidRequest, WaitReply]


async def test_the_others_continue_if_the_sender_is_cancelled():
    async def send(request):
        if "a" in request.body.ids:
            first.cancel()
            await asyncio.Future()
        return WaitReply(ended=[], unknown=request.body.ids)

    first, *others = start_waits(send, "abc")
    assert [reply.unknown for reply in await asyncio.gather(*others)] == [["b"], ["c"]]
    assert first.cancelled()
