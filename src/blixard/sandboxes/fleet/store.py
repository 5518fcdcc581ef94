"""A holder's access to the store."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Concatenate, ParamSpec, TypeVar

import msgspec

from blixard.domain.event import SandboxEvent
from blixard.domain.lease import GrantedSecrets
from blixard.domain.network.host import credential_names
from blixard.domain.rules.namespaces import SharedGrants, is_default
from blixard.domain.spec import get_effective_grants
from blixard.domain.values.dependency_files import MAX_DEPENDENCY_BYTES
from blixard.errors import BlixardError, LimitExceeded, OutcomeUnknown, StoreUnavailable
from blixard.protocol.transport.file_bodies import read_chunks
from blixard.sandboxes.fleet.link import Link, Stream
from blixard.sandboxes.fleet.worker_calls import PUT_BLOB, READ_BLOB, SIGNATURES, WorkerCalls
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.request import to_job_spec
from blixard.system.filesystem import write_private
from blixard.telemetry import LogThrottle

P = ParamSpec("P")
R = TypeVar("R")
REDIAL_SECONDS = 20.0
"""How long a call waits for a new link."""
ATTEMPTS = 3
MAX_UNSTORED = 1_000
"""Maximum number of events to buffer while the store is unavailable. The oldest are dropped."""
BATCH_SECONDS = 0.2
"""Delay before storing events, so that a new sandbox's first call does not wait for the store."""
RETRY_SECONDS = 5.0
logger = logging.getLogger(__name__)


class HostStore(abc.ABC):
    """What a host needs from the store."""

    def __init__(self) -> None:
        self._unstored: deque[SandboxEvent] = deque(maxlen=MAX_UNSTORED)
        self._has_events = asyncio.Event()
        self._flushing = asyncio.Lock()

    @abc.abstractmethod
    async def call(
        self, method: Callable[Concatenate[WorkerCalls, P], Awaitable[R]], *arguments: P.args, **named: P.kwargs
    ) -> R: ...
    @abc.abstractmethod
    async def put_events(self, events: list[SandboxEvent]) -> None: ...
    @abc.abstractmethod
    def read_blob(self, digest: str) -> AsyncIterator[bytes]: ...
    @abc.abstractmethod
    async def put_blob(self, namespace: str, content: Path | AsyncIterator[bytes]) -> str: ...

    async def open_secrets(self, namespace: str, names: Sequence[str], hosts: Sequence[str]) -> GrantedSecrets:
        if not names and not credential_names(hosts):
            return GrantedSecrets()
        return await self.call(WorkerCalls.open_secrets, namespace, list(names), list(hosts))

    async def get_created_at(self, namespace: str) -> int:
        return 0 if is_default(namespace) else await self.call(WorkerCalls.get_created_at, namespace)

    async def get_allowed(self, namespace: str) -> SharedGrants | None:
        return await self.call(WorkerCalls.get_allowed, namespace)

    async def close(self) -> None:
        """Flush the remaining events."""
        try:
            await self.flush_events()
        except BlixardError as error:
            logger.warning("lost %d sandbox events: %s", len(self._unstored), error)

    def add_event(self, event: SandboxEvent) -> None:
        """Queue an event to be stored in the background."""
        self._unstored.append(event)
        self._has_events.set()

    async def run(self) -> None:
        """Store events as they are added, until cancelled."""
        throttle = LogThrottle()
        while True:
            await self._has_events.wait()
            await asyncio.sleep(BATCH_SECONDS)
            self._has_events.clear()
            try:
                await self.flush_events()
            except BlixardError as error:
                if throttle.admit(type(error)):
                    logger.warning("cannot store sandbox events; will retry: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                self._has_events.set()

    async def flush_events(self) -> None:
        async with self._flushing:  # Callers rely on earlier events having been stored.
            events = list(self._unstored)
            self._unstored.clear()
            try:
                if events:
                    await self.put_events(events)
            except OutcomeUnknown:
                pass  # do not retry: events may be lost, but must never be duplicated
            except BaseException:
                self._unstored = deque([*events, *self._unstored], MAX_UNSTORED)
                raise

    async def save_lock(self, digest: str, path: Path) -> None:
        """Copy an image's lock to a file, atomically."""
        content = b""
        async for chunk in self.read_blob(digest):
            if len(content := content + chunk) > MAX_DEPENDENCY_BYTES:
                raise LimitExceeded("the requirements are too large (MAX_DEPENDENCY_BYTES)", field="image.lock")
        await asyncio.to_thread(write_private, path, content)

    async def find_revoked(self, record: SandboxRecord) -> str:
        """Describe a permission that a sandbox or its image needs and its namespace lacks; empty if there is none."""
        needs = record.asked.isolation, get_effective_grants(to_job_spec(record.asked))
        if not SharedGrants().find_denied_permission(*needs):
            return ""  # Every namespace has these permissions, so the store need not be opened.
        allowed = await self.get_allowed(record.namespace)
        if allowed is None or not (excess := allowed.find_denied_permission(*needs)):
            return ""
        return f"namespace {record.namespace} is no longer allowed to use the following on shared hosts: {excess}"


class RemoteStore(HostStore):
    """Calls whichever node has the worker's link."""

    def __init__(self) -> None:
        super().__init__()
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

    async def put_events(self, events: list[SandboxEvent]) -> None:
        async with self._open(WorkerCalls.put_events.__name__, [events]) as stream:
            await stream.receive_reply()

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
