"""The sandbox host's access to the job store, for events, secrets, input files and admission control."""

from __future__ import annotations

import abc
import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from blixard.domain.event import SandboxEvent
from blixard.domain.image import Image
from blixard.domain.lease import GrantedSecrets
from blixard.domain.network.host import credential_names
from blixard.domain.rules.namespaces import SharedGrants, is_default
from blixard.domain.spec import get_effective_grants
from blixard.domain.values.dependency_files import MAX_DEPENDENCY_BYTES
from blixard.errors import BlixardError, InvalidRequest, LimitExceeded, OutcomeUnknown, StoreFull
from blixard.filesystem import is_full, write_private
from blixard.protocol.images import NamedImage, PutImageRequest
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.request import needs_lease, to_job_spec

if TYPE_CHECKING:
    from blixard.core.services.control_plane import ControlPlane
    from blixard.execution.worker.gateways.gateway import WorkerGateway
    from blixard.sandboxes.turns import SandboxLease, SandboxLeaseManager

MAX_UNSTORED = 1_000
"""Maximum number of events to buffer while the store is unavailable. The oldest are dropped."""
BATCH_SECONDS = 0.2
"""Delay before storing events, so that a new sandbox's first call does not wait for the store."""
RETRY_SECONDS = 5.0
logger = logging.getLogger(__name__)


class HostStore(abc.ABC):
    """What a host needs from the store. ``data_dir`` is the host's own data directory."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._unstored: deque[SandboxEvent] = deque(maxlen=MAX_UNSTORED)
        self._has_events = asyncio.Event()
        self._turns: dict[str, SandboxLeaseManager] = {}
        """Keyed by namespace."""

    @abc.abstractmethod
    async def put_events(self, events: list[SandboxEvent]) -> None: ...
    @abc.abstractmethod
    async def open_secrets(self, namespace: str, names: Sequence[str], hosts: Sequence[str]) -> GrantedSecrets: ...
    @abc.abstractmethod
    def read_blob(self, digest: str) -> AsyncIterator[bytes]: ...
    @abc.abstractmethod
    async def put_blob(self, namespace: str, content: Path | AsyncIterator[bytes]) -> str: ...
    @abc.abstractmethod
    async def put_image(self, namespace: str, name: str, image: Image, sandbox: str) -> NamedImage: ...
    @abc.abstractmethod
    async def sign(self, namespace: str, text: str) -> str:
        """Return the server's signature of ``text``, which clients cannot obtain."""

    @abc.abstractmethod
    async def get_created_at(self, namespace: str) -> int: ...
    @abc.abstractmethod
    async def get_allowed(self, namespace: str) -> SharedGrants | None: ...
    @abc.abstractmethod
    async def get_sandbox_quota(self, namespace: str) -> int | None: ...
    @abc.abstractmethod
    async def get_gateway(self, namespace: str) -> WorkerGateway: ...
    @abc.abstractmethod
    async def submit_turn(self, record: SandboxRecord, job_id: str, submitter: str) -> None: ...
    @abc.abstractmethod
    async def explain_turn(self, record: SandboxRecord, job_id: str) -> str: ...
    @abc.abstractmethod
    async def cancel_turn(self, record: SandboxRecord, job_id: str) -> None: ...

    async def close(self) -> None:
        """Release all turns and flush the remaining events."""
        for turns in self._turns.values():
            await turns.close()
        try:
            await self._store_events()
        except BlixardError as error:
            logger.warning("lost %d sandbox events: %s", len(self._unstored), error)

    def add_event(self, event: SandboxEvent) -> None:
        """Queue an event to be stored in the background."""
        self._unstored.append(event)
        self._has_events.set()

    async def run(self) -> None:
        """Store events as they are added, until cancelled."""
        while True:
            await self._has_events.wait()
            await asyncio.sleep(BATCH_SECONDS)
            self._has_events.clear()
            try:
                await self._store_events()
            except BlixardError as error:
                logger.warning("cannot store sandbox events; will retry: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                self._has_events.set()

    async def _store_events(self) -> None:
        if not self._unstored:
            return
        events = list(self._unstored)
        self._unstored.clear()
        try:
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

    async def acquire_lease(self, record: SandboxRecord) -> SandboxLease | None:
        """Wait until the sandbox's limits, fair-share key and queue allow it to run. Return None if none apply.

        On timeout, raise ``Unavailable`` with the reason for the delay.
        """
        if not needs_lease(record.asked):
            return None
        from blixard.sandboxes.turns import SandboxLeaseManager  # Imported lazily: few sandboxes need a turn.

        turns = SandboxLeaseManager(self, await self.get_gateway(record.namespace), self._data_dir)
        return await self._turns.setdefault(record.namespace, turns).acquire(record)

    async def explain(self, record: SandboxRecord) -> str | None:
        """Describe what the sandbox is waiting for, or return None if it is not waiting."""
        turns = self._turns.get(record.namespace)
        return None if turns is None else await turns.explain(record.id)


class JobStoreAccess(HostStore):
    """Opens the job store in ``data_dir`` on first use. ``make_plane`` returns an unopened control plane."""

    def __init__(self, make_plane: Callable[[], ControlPlane], data_dir: Path, *, is_open: bool = False) -> None:
        """``is_open`` means that the caller has already opened the control plane."""
        super().__init__(data_dir)
        self._make_plane = make_plane
        self._plane = make_plane() if is_open else None
        self._opening = asyncio.Lock()

    async def _get_plane(self) -> ControlPlane:
        async with self._opening:
            if self._plane is None:
                plane = self._make_plane()
                await plane.open()
                self._plane = plane
            return self._plane

    async def close(self) -> None:
        await super().close()
        if self._plane is not None:
            await self._plane.close()

    async def put_events(self, events: list[SandboxEvent]) -> None:
        # The client that holds the store may be waiting for this process to exit.
        if self._plane is None and is_full(self._data_dir):
            raise StoreFull("the disk is full", hint="free up disk space")
        await (await self._get_plane()).events.add(events)

    async def open_secrets(self, namespace: str, names: Sequence[str], hosts: Sequence[str]) -> GrantedSecrets:
        """Return the named secrets and the proxied credentials that ``hosts`` refers to.

        Raise ``InvalidRequest`` if one does not exist or cannot be decrypted.
        """
        keys = credential_names(hosts)
        if not names and not keys:
            return GrantedSecrets()
        secrets = (await self._get_plane()).secrets
        await secrets.check_exist(namespace, names, hosts)
        granted = await secrets.grant(namespace, (*names, *keys))
        for name, problem in granted.problems.items():
            raise InvalidRequest(f"cannot decrypt the secret {name!r}: {problem}", field="secrets")
        return granted

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        """Yield the content of a blob, or raise ``BlobNotFound``."""
        async for chunk in (await self._get_plane()).blobs.read(digest):
            yield chunk

    async def put_blob(self, namespace: str, content: Path | AsyncIterator[bytes]) -> str:
        return await (await self._get_plane()).blob_access.put(namespace, content)

    async def put_image(self, namespace: str, name: str, image: Image, sandbox: str) -> NamedImage:
        return await (await self._get_plane()).images.put(namespace, name, PutImageRequest.of(image), sandbox=sandbox)

    async def sign(self, namespace: str, text: str) -> str:
        return (await self._get_plane()).secrets.sign(namespace, text)

    async def get_created_at(self, namespace: str) -> int:
        """Return when a namespace was created, or 0 for ``default``."""
        return 0 if is_default(namespace) else await (await self._get_plane()).shared_hosts.get_created_at(namespace)

    async def get_allowed(self, namespace: str) -> SharedGrants | None:
        """Return a namespace's current permissions on this host, or None if it is unrestricted."""
        return await (await self._get_plane()).shared_hosts.get_allowed(namespace)

    async def get_sandbox_quota(self, namespace: str) -> int | None:
        """Return the quota of running sandboxes that those on workers leave, at least 1, or None if there is none."""
        plane = await self._get_plane()
        quota = await plane.quotas.max_sandboxes(namespace)
        return quota and max(1, quota - await plane.sandbox_rows.count_running(namespace))

    async def get_gateway(self, namespace: str) -> WorkerGateway:
        from blixard.execution.worker.gateways.local_gateway import LocalGateway

        return LocalGateway(await self._get_plane(), namespace)

    async def submit_turn(self, record: SandboxRecord, job_id: str, submitter: str) -> None:
        from blixard.sandboxes.turns import build_turn

        plane = await self._get_plane()
        await plane.submissions.submit(record.namespace, build_turn(record, job_id), submitter=submitter)

    async def explain_turn(self, record: SandboxRecord, job_id: str) -> str:
        return (await (await self._get_plane()).queries.why(record.namespace, job_id)).summary

    async def cancel_turn(self, record: SandboxRecord, job_id: str) -> None:
        await (await self._get_plane()).commands.cancel_job(record.namespace, job_id)
