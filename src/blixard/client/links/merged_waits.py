"""Merges concurrent waits for single jobs into few requests, so that they need not take turns on the connections."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

import msgspec

from blixard.client.links.link import Request
from blixard.errors import BlixardError
from blixard.protocol.jobs import WaitReply, WaitRequest

MAX_SEPARATE_WAITS = 32
"""The number of long polls from which a link merges further waits."""
MAX_MERGED_JOBS = 250
"""The jobs of one request. When one of them finishes, the calls for all others poll again."""
COLLECT_SECONDS = 0.05


class _Group:
    """The calls that share a request. It ends with neither a reply nor a failure if its sender was cancelled."""

    def __init__(self, job_id: str, deadline: float) -> None:
        self.ids = {job_id}
        self.deadline = deadline
        self.ended = asyncio.Event()
        self.reply: WaitReply | None = None
        self.has_failed = False


class MergedWaits:
    """The first call of each group sends its request, so no task outlives the calls."""

    def __init__(self, send: Callable[[Request[WaitReply]], Awaitable[WaitReply]]) -> None:
        self._send = send
        self._collecting: _Group | None = None

    async def wait(self, request: Request[WaitReply], job_id: str) -> WaitReply:
        """Answer a wait for one job. The reply can be empty before the request's time is up."""
        deadline = time.monotonic() + request.wait
        while True:
            group = self._collecting
            if group is None or len(group.ids) >= MAX_MERGED_JOBS:
                group = _Group(job_id, deadline)
                await self._collect_and_send(group, request)
            else:
                group.ids.add(job_id)
                group.deadline = min(group.deadline, deadline)
                await group.ended.wait()
            if group.reply is not None:
                ended = [result for result in group.reply.ended if result.id == job_id]
                return WaitReply(ended=ended, unknown=[job_id] if job_id in group.reply.unknown else [])
            if group.has_failed:  # Each call has its own time for retries, and the error may concern only one job.
                return await self._send(_rewrite(request, [job_id], deadline, until=request.until))

    async def _collect_and_send(self, group: _Group, request: Request[WaitReply]) -> None:
        try:
            await self._collect(group)
            group.reply = await self._send(_rewrite(request, list(group.ids), group.deadline, until=group.deadline))
        except BlixardError:
            group.has_failed = True
        finally:
            group.ended.set()

    async def _collect(self, group: _Group) -> None:
        self._collecting = group
        try:
            await asyncio.sleep(COLLECT_SECONDS)
        finally:
            if self._collecting is group:
                self._collecting = None


def _rewrite(
    request: Request[WaitReply], ids: list[str], deadline: float, *, until: float | None
) -> Request[WaitReply]:
    seconds = max(0.0, deadline - time.monotonic())
    return msgspec.structs.replace(request, body=WaitRequest(ids=ids, wait=seconds), wait=seconds, until=until)
