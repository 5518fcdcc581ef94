"""A log store that replicates each attempt's output to a majority of nodes.

A worker resends the same chunks until they are acknowledged, and each node writes whole chunks in order. Every node's
file is therefore a prefix of the same byte sequence: offsets are valid on any node, and catching up is a plain copy.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import msgspec

from blixard.core.storage.files.log_followers import POLL_SECONDS_PER_LOG
from blixard.core.storage.files.log_frames import Read, has_end_marker
from blixard.core.storage.files.logs import (
    DEFAULT_PAGE_BYTES,
    LocalLogStore,
    LogAppend,
    LogKey,
    LogPage,
    LogStore,
    read_page,
)
from blixard.core.storage.replication.peers import Peer, Replicas
from blixard.errors import BlixardError, StoreUnavailable, Unavailable

POLL_SECONDS = 0.5
"""Minimum interval at which the peers are asked for output that they failed to send to this node."""
MAX_POLLED_LOGS = 1_000

T = TypeVar("T")


class _PollState:
    """Lets one reader of a log poll the peers on behalf of all its readers."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.polled_at = float("-inf")


class _LocalFailure(Exception):
    """An error of this node's own disk. If it counted as a peer's, an incomplete copy would pass for the whole log."""

    def __init__(self, error: StoreUnavailable) -> None:
        self.error = error


async def _mark_local(call: Awaitable[T]) -> T:
    try:
        return await call
    except StoreUnavailable as error:
        raise _LocalFailure(error) from error


class ReplicatedLogStore(LogStore):
    """A replicated ``LogStore``. Bound to one event loop."""

    def __init__(self, local: LocalLogStore, replicas: Replicas) -> None:
        self.local = local
        self.write_monitor = local.write_monitor
        self._replicas = replicas
        self._polls: OrderedDict[LogKey, _PollState] = OrderedDict()
        self._polling: asyncio.Task[None] | None = None

    async def append(self, appends: Sequence[LogAppend]) -> None:
        """Append on a majority of nodes, or raise ``StoreUnavailable``. Safe to retry with the same offsets."""
        await self.append_local(appends)
        await self._replicas.replicate(lambda peer: peer.append_logs(appends), "output")

    async def append_local(self, appends: Sequence[LogAppend]) -> None:
        """Append locally, after fetching any earlier output that this node missed."""
        for key in await self.local.find_gaps(appends):
            await self._backfill(key, appends)
        await self.local.append(appends)

    async def read(
        self, namespace: str, job_id: str, attempt: int, after_offset: int = 0, limit_bytes: int = DEFAULT_PAGE_BYTES
    ) -> LogPage:
        """Return output after ``after_offset``, from a peer if the local copy is exhausted or corrupt.

        The page is empty only if no reachable node had more output at the time of the call.
        """
        try:
            return await self._read_and_copy((namespace, job_id, attempt), after_offset, limit_bytes)
        except StoreUnavailable:  # This node cannot write its copy.
            page = await self._read_from_peer((namespace, job_id, attempt), after_offset)
            return page or LogPage(entries=(), next_offset=after_offset)

    async def _read_and_copy(self, key: LogKey, after_offset: int, limit_bytes: int) -> LogPage:
        started_at = asyncio.get_running_loop().time()
        page = await self.local.read(*key, after_offset, limit_bytes)
        if page.dropped and not page.ended:
            return await self._read_from_peer(key, after_offset) or page
        if page.next_offset > after_offset or page.ended:
            return page
        async with (poll := self._get_poll_state(key)).lock:
            delay = poll.polled_at + POLL_SECONDS - started_at
            if poll.polled_at < started_at and not (delay > 0 and await self.local.wait(*key, after_offset, delay)):
                copied_at = asyncio.get_running_loop().time()
                await self.copy(key)
                poll.polled_at = copied_at  # The readers that are waiting must not rely on a copy that has failed.
        return await self.local.read(*key, after_offset, limit_bytes)

    async def inspect(self, key: LogKey, find: Callable[[Read, int], T]) -> T:
        """Bring the local copy up to date from the peers, then call ``find`` on it."""
        if not await self.local.inspect(key, has_end_marker):
            size = await self.local.inspect(key, lambda _, size: size)
            await self._read_and_copy(key, size, DEFAULT_PAGE_BYTES)
        return await self.local.inspect(key, find)

    async def wait(self, namespace: str, job_id: str, attempt: int, after_offset: int, seconds: float) -> bool:
        if self._polling is None or self._polling.done():
            self._polling = asyncio.create_task(self._poll_followed(), name="followed-logs")
        arrival = asyncio.create_task(self.local.wait(namespace, job_id, attempt, after_offset, seconds), name="log")
        try:
            await asyncio.wait([arrival, self._polling], return_when=asyncio.FIRST_COMPLETED)
            return arrival.done() and arrival.result()
        finally:
            arrival.cancel()

    async def _poll_followed(self) -> None:
        """Fetch the output that this node missed, for all followed logs, while a majority answers.

        When this returns, all waits end. Each caller then reads for itself.
        """
        await asyncio.sleep(POLL_SECONDS)
        with contextlib.suppress(BlixardError):
            while offsets := self.local.followers.get_offsets():
                responses = await self._ask_peers(partial(self._copy_grown, offsets=offsets))
                if responses < (await self._replicas.others()).required_acks:
                    return
                await asyncio.sleep(max(POLL_SECONDS, POLL_SECONDS_PER_LOG * len(offsets)))

    async def _copy_grown(self, peer: Peer, offsets: Mapping[LogKey, int]) -> None:
        sizes = await peer.measure_logs(list(offsets))
        for (key, offset), size in zip(offsets.items(), sizes, strict=True):
            if size > offset:
                await self._copy_from(peer, key)

    async def disk_usage(self, namespace: str) -> int:
        """Return the size of this node's copies."""
        return await self.local.disk_usage(namespace)

    async def delete(self, keys: Sequence[LogKey]) -> None:
        """Delete the logs locally and notify the peers. A peer that misses this deletes them during repair."""
        await self.local.delete(keys)
        await self._replicas.broadcast(lambda peer: peer.delete_logs(keys))

    async def close(self) -> None:
        if self._polling is not None:
            self._polling.cancel()
            await asyncio.wait([self._polling])
        await self._replicas.close()
        await self.local.close()

    async def _read_from_peer(self, key: LogKey, after_offset: int) -> LogPage | None:
        """Read a page from a peer and repair the local copy. Return None if no reachable peer has it intact."""
        for peer in (await self._replicas.others()).all:
            with contextlib.suppress(Unavailable):
                if frames := await peer.read_log(key, after_offset):
                    with contextlib.suppress(StoreUnavailable):  # the disk that corrupted the log may fail again
                        await self.local.fill_gap(key, after_offset, frames)
                    page = read_page(lambda start, _: frames[start:], 0, len(frames))
                    return msgspec.structs.replace(page, next_offset=after_offset + page.next_offset)
        return None

    async def copy(self, key: LogKey) -> int:
        """Fetch the missing or corrupt parts of a log from the peers, and return how many voters responded."""
        return await self._ask_peers(partial(self._copy_from, key=key))

    async def _ask_peers(self, ask: Callable[[Peer], Awaitable[None]]) -> int:
        """Call ``ask`` with each peer, and return how many voters responded.

        Raises ``StoreUnavailable`` if the local copy cannot be written.
        """
        responses = 0
        others = await self._replicas.others()
        for peer in others.all:
            try:
                await ask(peer)
            except _LocalFailure as failure:
                raise failure.error from None
            except Unavailable:
                continue  # a majority has the output, so another node can supply it
            responses += peer in others.voters
        return responses

    async def _copy_from(self, peer: Peer, key: LogKey) -> None:
        while (offset := await _mark_local(self.local.find_corruption(key))) is not None:
            if not await _mark_local(self.local.fill_gap(key, offset, await peer.read_log(key, offset))):
                break
        while frames := await peer.read_log(key, start := await _mark_local(self.local.size(key))):
            if not await _mark_local(self.local.append_frames(key, start, frames)):
                return

    async def _backfill(self, key: LogKey, appends: Sequence[LogAppend]) -> None:
        responses = await self.copy(key)
        if responses < (await self._replicas.others()).required_acks and key in await self.local.find_gaps(appends):
            raise StoreUnavailable(
                f"this node is missing output of job {key[1]!r}, and too few other nodes are reachable",
                hint="a majority of nodes must be running and able to reach each other",
            )

    def _get_poll_state(self, key: LogKey) -> _PollState:
        poll = self._polls.setdefault(key, _PollState())
        self._polls.move_to_end(key)
        if len(self._polls) > MAX_POLLED_LOGS:
            self._polls.popitem(last=False)
        return poll
