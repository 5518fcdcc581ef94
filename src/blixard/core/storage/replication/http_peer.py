"""HTTP client for the blobs and logs of another node. The server side is ``server/api/peers.py``."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager

import msgspec

from blixard.core.storage.files.blobs import BlobInfo
from blixard.core.storage.files.logs import LogAppend, LogKey
from blixard.core.storage.replication.peers import Chunks
from blixard.domain.rules.limits import MIB
from blixard.errors import BlixardError, BlobNotFound, ServerUnreachable
from blixard.protocol.routes import BLOB, JSON, MSGPACK
from blixard.protocol.transport.connections import ConnectionBroken, HttpRequest, HttpResponse, NotConnected, Transport
from blixard.protocol.transport.problems import Problem, error_from_problem

PREFIX = "/peer/v1"
CONNECT_SECONDS = 2.0
RESPONSE_TIMEOUT = 5.0
BLOB_SECONDS = 30.0
"""Timeout for each chunk of a blob, and for the peer to sync it to disk."""
COOLDOWN_SECONDS = 1.0
"""After a connection failure, calls fail fast for this long, so that a dead node delays few of them."""
MAX_IN_FLIGHT = 64
"""Maximum number of concurrent requests to one node."""
SLOT_TIMEOUT = 2.0
"""How long a request waits for a free slot. It then fails, so that a slow node does not build up a queue."""
_encode = msgspec.msgpack.Encoder().encode


def peer_token(secret: str) -> str:
    """Derive the token for node-to-node requests from the cluster secret, without revealing the secret."""
    return hmac.new(secret.encode(), b"blixard peers 1", hashlib.sha256).hexdigest()


class HttpPeer:
    """A ``Peer`` reached over HTTP."""

    def __init__(self, url: str, token: str, transport: Transport, max_in_flight: int = MAX_IN_FLIGHT) -> None:
        self._url = url
        self._headers = {"Authorization": f"Bearer {token}"}
        self._transport = transport
        self._cooldown_until = 0.0
        self._slots = asyncio.Semaphore(max_in_flight)
        self._max_in_flight = max_in_flight

    async def put_blob(self, digest: str, open_content: Callable[[], Chunks], size: int = 0) -> None:
        if await self._post(f"/blobs/{digest}/renew", size) == b"":
            return
        await self._call("PUT", f"/blobs/{digest}", open_content(), seconds=BLOB_SECONDS, content_type=BLOB)

    async def put_blobs(self, blobs: Mapping[str, bytes]) -> None:
        await self._call("POST", "/blobs/put", _encode(blobs), seconds=BLOB_SECONDS)

    async def renew_blobs(self, digests: Sequence[str]) -> set[str]:
        return msgspec.msgpack.decode(await self._post("/blobs/renew", digests), type=set[str])

    async def stat_blob(self, digest: str) -> BlobInfo:
        return msgspec.msgpack.decode(await self._call("GET", f"/blobs/{digest}/stat"), type=BlobInfo)

    async def read_blob(self, digest: str, part: range | None = None) -> Chunks:
        if part is None:
            exchange = self._exchange("GET", f"/blobs/{digest}", None, BLOB_SECONDS, MSGPACK)
        else:
            bounds = _encode((part.start, part.stop))
            exchange = self._exchange("POST", f"/blobs/{digest}/part", bounds, BLOB_SECONDS, MSGPACK)
        async with exchange as response:
            with self._translate_errors():
                async for chunk in response.iter_chunks(1 * MIB):
                    yield chunk

    async def list_blobs(self, after: str) -> list[str]:
        return msgspec.msgpack.decode(await self._post("/blobs/list", after), type=list[str])

    async def append_logs(self, appends: Sequence[LogAppend]) -> None:
        await self._post("/logs/append", appends)

    async def read_log(self, key: LogKey, start: int) -> bytes:
        return await self._post("/logs/read", (key, start))

    async def measure_logs(self, keys: Sequence[LogKey]) -> list[int]:
        return msgspec.msgpack.decode(await self._post("/logs/sizes", keys), type=list[int])

    async def delete_logs(self, keys: Sequence[LogKey]) -> None:
        await self._post("/logs/delete", keys)

    async def list_logs(self, after: str) -> list[tuple[str, LogKey, int]]:
        return msgspec.msgpack.decode(await self._post("/logs/list", after), type=list[tuple[str, LogKey, int]])

    async def post_json(self, path: str, body: object, wait: float = 0.0) -> bytes:
        """Send a request that the node may hold for ``wait`` seconds, and return the response's body."""
        content = msgspec.json.encode(body)
        return await self._call("POST", path, content, seconds=wait + RESPONSE_TIMEOUT, content_type=JSON)

    async def close(self) -> None:
        await self._transport.close()

    async def _post(self, path: str, body: object) -> bytes:
        return await self._call("POST", path, _encode(body))

    async def _call(
        self,
        method: str,
        path: str,
        body: bytes | AsyncIterator[bytes] | None = None,
        *,
        seconds: float = RESPONSE_TIMEOUT,
        content_type: str = MSGPACK,
    ) -> bytes:
        async with self._exchange(method, path, body, seconds, content_type) as response:
            with self._translate_errors():
                return await response.read()

    @asynccontextmanager
    async def _exchange(
        self, method: str, path: str, body: bytes | AsyncIterator[bytes] | None, seconds: float, content_type: str
    ) -> AsyncIterator[HttpResponse]:
        self._check_cooldown()
        request = HttpRequest(
            method=method,
            url=self._url + PREFIX + path,
            headers={**self._headers, "Content-Type": content_type},
            body=body,
            connect_seconds=CONNECT_SECONDS,
            read_seconds=seconds,
        )
        await self._acquire_slot()
        try:
            self._check_cooldown()
            with self._translate_errors():
                response = await self._transport.send(request)
            try:
                if response.status >= 400:
                    with self._translate_errors():
                        raise _parse_error(response.status, await response.read(), self._url)
                yield response
            finally:
                await response.close()
        finally:
            self._slots.release()

    def _check_cooldown(self) -> None:
        if time.monotonic() < self._cooldown_until:
            raise ServerUnreachable(f"the node at {self._url} was recently unreachable")

    async def _acquire_slot(self) -> None:
        try:
            async with asyncio.timeout(SLOT_TIMEOUT):
                await self._slots.acquire()
        except TimeoutError:
            raise ServerUnreachable(f"the node at {self._url} is busy with {self._max_in_flight} requests") from None

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (NotConnected, ConnectionBroken) as error:
            self._cooldown_until = time.monotonic() + COOLDOWN_SECONDS
            raise ServerUnreachable(f"the node at {self._url} is unreachable: {error}") from error


def _parse_error(status: int, content: bytes, url: str) -> BlixardError:
    try:
        problem = msgspec.json.decode(content, type=Problem)
    except msgspec.MsgspecError:
        return ServerUnreachable(f"the server at {url} is not a node of this cluster (status {status})")
    if problem.code == BlobNotFound.code:
        return BlobNotFound(problem.extra["digest"])
    error = error_from_problem(problem)
    # Report the node as unreachable, so that the caller tries another one.
    return ServerUnreachable(f"the node at {url} rejected the request: {error.message}")
