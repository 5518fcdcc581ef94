"""The sandbox host's access to the job store, for events, secrets, input files and admission control."""

from __future__ import annotations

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
    from blixard.sandboxes.turns import SandboxLease, SandboxLeaseManager

MAX_UNSTORED = 1_000
"""Maximum number of events to buffer while the store is unavailable. The oldest are dropped."""
BATCH_SECONDS = 0.2
"""Delay before storing events, so that a new sandbox's first call does not wait for the store."""
RETRY_SECONDS = 5.0
logger = logging.getLogger(__name__)


class JobStoreAccess:
    """Opens the job store in ``data_dir`` on first use. ``make_plane`` returns an unopened control plane."""

    def __init__(self, make_plane: Callable[[], ControlPlane], data_dir: Path) -> None:
        self._make_plane = make_plane
        self._data_dir = data_dir
        self._plane: ControlPlane | None = None
        self._opening = asyncio.Lock()
        self._unstored: deque[SandboxEvent] = deque(maxlen=MAX_UNSTORED)
        self._has_events = asyncio.Event()
        self._turns: dict[str, SandboxLeaseManager] = {}
        """Keyed by namespace."""

    async def _get_plane(self) -> ControlPlane:
        async with self._opening:
            if self._plane is None:
                plane = self._make_plane()
                await plane.open()
                self._plane = plane
            return self._plane

    async def close(self) -> None:
        """Release all turns, flush the remaining events and close the store."""
        for turns in self._turns.values():
            await turns.close()
        try:
            await self._store_events()
        except BlixardError as error:
            logger.warning("lost %d sandbox events: %s", len(self._unstored), error)
        if self._plane is not None:
            await self._plane.close()

    # -- events ------------------------------------------------------------------------------------------------------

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
        if self._plane is None and is_full(
            self._data_dir
        ):  # the client that holds the store may be waiting for this process to exit
            raise StoreFull("the disk is full", hint="free up disk space")
        plane, events = await self._get_plane(), list(self._unstored)
        self._unstored.clear()
        try:
            await plane.events.add(events)
        except OutcomeUnknown:
            pass  # do not retry: events may be lost, but must never be duplicated
        except BaseException:
            self._unstored = deque([*events, *self._unstored], MAX_UNSTORED)
            raise

    # -- secrets and input files -------------------------------------------------------------------------------------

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

    async def save_lock(self, digest: str, path: Path) -> None:
        """Copy an image's lock to a file, atomically."""
        blobs = (await self._get_plane()).blobs
        if (await blobs.stat(digest)).size > MAX_DEPENDENCY_BYTES:
            raise LimitExceeded("the requirements are too large (MAX_DEPENDENCY_BYTES)", field="image.lock")
        await asyncio.to_thread(write_private, path, await blobs.get(digest))

    async def put_blob(self, namespace: str, content: Path | AsyncIterator[bytes]) -> str:
        return await (await self._get_plane()).blob_access.put(namespace, content)

    async def put_image(self, namespace: str, name: str, image: Image) -> NamedImage:
        return await (await self._get_plane()).images.put(namespace, name, PutImageRequest.of(image))

    async def get_created_at(self, namespace: str) -> int:
        """Return when a namespace was created, or 0 for ``default``."""
        return 0 if is_default(namespace) else await (await self._get_plane()).shared_hosts.get_created_at(namespace)

    async def get_allowed(self, namespace: str) -> SharedGrants | None:
        """Return a namespace's current permissions on this host, or None if it is unrestricted."""
        return await (await self._get_plane()).shared_hosts.get_allowed(namespace)

    async def find_revoked(self, record: SandboxRecord) -> str:
        """Describe a permission that a sandbox or its image needs and its namespace lacks; empty if there is none."""
        needs = record.asked.isolation, get_effective_grants(to_job_spec(record.asked))
        if not SharedGrants().find_denied_permission(*needs):
            return ""  # Every namespace has these permissions, so the store need not be opened.
        allowed = await self.get_allowed(record.namespace)
        if allowed is None or not (excess := allowed.find_denied_permission(*needs)):
            return ""
        return f"namespace {record.namespace} is no longer allowed to use the following on shared hosts: {excess}"

    async def get_sandbox_quota(self, namespace: str) -> int | None:
        """Return the namespace's quota of running sandboxes, or None if it is unlimited."""
        return await (await self._get_plane()).quotas.max_sandboxes(namespace)

    # -- turns -------------------------------------------------------------------------------------------------------

    async def acquire_lease(self, record: SandboxRecord) -> SandboxLease | None:
        """Wait until the sandbox's limits, fair-share key and queue allow it to run. Return None if none apply.

        On timeout, raise ``Unavailable`` with the reason for the delay.
        """
        if not needs_lease(record.asked):
            return None
        from blixard.sandboxes.turns import SandboxLeaseManager  # Imported lazily: few sandboxes need a turn.

        plane, namespace = await self._get_plane(), record.namespace
        turns = self._turns.setdefault(namespace, SandboxLeaseManager(plane, namespace, self._data_dir))
        return await turns.acquire(record.id, f"sandbox {record.asked.name or record.id}", to_job_spec(record.asked))

    async def explain(self, record: SandboxRecord) -> str | None:
        """Describe what the sandbox is waiting for, or return None if it is not waiting."""
        turns = self._turns.get(record.namespace)
        return None if turns is None else await turns.explain(record.id)
