"""A worker's access to the store, through whichever node has its link."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Concatenate, ParamSpec, TypeVar

import msgspec

from blixard.domain.event import SandboxEvent
from blixard.domain.image import Image
from blixard.domain.lease import GrantedSecrets
from blixard.domain.network.host import credential_names
from blixard.domain.rules.namespaces import SharedGrants
from blixard.errors import OutcomeUnknown, StoreUnavailable
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.protocol.images import NamedImage
from blixard.protocol.transport.file_bodies import read_chunks
from blixard.sandboxes.fleet.link import Link, Stream
from blixard.sandboxes.fleet.worker_calls import PUT_BLOB, READ_BLOB, SIGNATURES, WorkerCalls
from blixard.sandboxes.job_store import HostStore
from blixard.sandboxes.records import SandboxRecord

P = ParamSpec("P")
R = TypeVar("R")
REDIAL_SECONDS = 20.0
"""How long a call waits for a new link."""
ATTEMPTS = 3


class RemoteStore(HostStore):
    def __init__(self, gateway: WorkerGateway, data_dir: Path) -> None:
        super().__init__(data_dir)
        self._gateway = gateway
        self._link: Link | None = None
        self._changed = asyncio.Event()
        self._is_dialing = False

    def set_link(self, link: Link | None, *, is_dialing: bool = True) -> None:
        """Replace the link. Without one, calls wait only if the worker is dialing."""
        self._link, self._is_dialing = link, is_dialing
        self._changed.set()

    @contextlib.asynccontextmanager
    async def _open(self, name: str, arguments: object) -> AsyncIterator[Stream]:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REDIAL_SECONDS):
                while self._is_dialing and (self._link is None or self._link.closed.is_set()):
                    self._changed.clear()
                    await self._changed.wait()
        if self._link is None or self._link.closed.is_set():
            raise StoreUnavailable("the sandbox's worker cannot reach the server", hint="try again")
        try:
            with contextlib.closing(self._link.open()) as stream:
                await stream.send((name, arguments))
                yield stream
        except ConnectionResetError as error:
            raise OutcomeUnknown("the sandbox's worker lost its link to the server", hint="try again") from error

    async def call(
        self, method: Callable[Concatenate[WorkerCalls, P], Awaitable[R]], *arguments: P.args, **_: P.kwargs
    ) -> R:
        """Call an idempotent method on the node, repeating it if the link breaks."""
        for _attempt in range(ATTEMPTS):
            with contextlib.suppress(OutcomeUnknown):
                async with self._open(method.__name__, arguments) as stream:
                    result: R = msgspec.msgpack.decode(
                        await stream.receive_reply(), type=SIGNATURES[method.__name__][1]
                    )
                    return result
        raise StoreUnavailable("the sandbox's worker keeps losing its link to the server", hint="try again")

    async def flush_events(self) -> None:
        await self._store_events()

    async def put_events(self, events: list[SandboxEvent]) -> None:
        async with self._open(WorkerCalls.put_events.__name__, [events]) as stream:
            await stream.receive_reply()

    async def open_secrets(self, namespace: str, names: Sequence[str], hosts: Sequence[str]) -> GrantedSecrets:
        if not names and not credential_names(hosts):
            return GrantedSecrets()
        return await self.call(WorkerCalls.open_secrets, namespace, list(names), list(hosts))

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        async with self._open(READ_BLOB, digest) as stream:
            while piece := await stream.receive_reply():
                yield piece

    async def put_blob(self, namespace: str, content: Path | AsyncIterator[bytes]) -> str:
        async with self._open(PUT_BLOB, namespace) as stream:
            async for piece in read_chunks(content) if isinstance(content, Path) else content:
                if piece:
                    await stream.write(piece)
            await stream.write(b"")
            return (await stream.receive_reply()).decode()

    async def put_image(self, namespace: str, name: str, image: Image, sandbox: str) -> NamedImage:
        """Return the image for the calling node to store, since workers may not replace named images."""
        del namespace, sandbox
        return NamedImage(name=name, image=image, digest="", installed=(), size=0, created_at=dt.datetime.now(dt.UTC))

    async def sign(self, namespace: str, text: str) -> str:
        return await self.call(WorkerCalls.sign, namespace, text)

    async def get_created_at(self, namespace: str) -> int:
        return await self.call(WorkerCalls.get_created_at, namespace)

    async def get_allowed(self, namespace: str) -> SharedGrants | None:
        return await self.call(WorkerCalls.get_allowed, namespace)

    async def get_sandbox_quota(self, namespace: str) -> None:
        """Return no quota, because the node enforces it across all workers."""

    async def get_gateway(self, namespace: str) -> WorkerGateway:
        del namespace
        return self._gateway

    async def submit_turn(self, record: SandboxRecord, job_id: str, submitter: str) -> None:
        await self.call(WorkerCalls.submit_turn, record.id, job_id, submitter)

    async def explain_turn(self, record: SandboxRecord, job_id: str) -> str:
        return await self.call(WorkerCalls.explain_turn, record.id, job_id)

    async def cancel_turn(self, record: SandboxRecord, job_id: str) -> None:
        await self.call(WorkerCalls.cancel_turn, record.id, job_id)
