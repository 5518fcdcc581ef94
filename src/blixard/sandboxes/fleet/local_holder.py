"""The holder in the host process. It opens the store itself, and uploads only when drained."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Concatenate

import msgspec

from blixard.domain.event import SandboxEvent
from blixard.domain.rules.namespaces import ALL_NAMESPACES
from blixard.errors import BlixardError, SandboxNotFound, StoreFull, StoreUnavailable
from blixard.protocol.boxes import CreateSandboxRequest, SandboxState, SandboxView
from blixard.sandboxes.agent.messages import encode
from blixard.sandboxes.fleet.holder import RECONCILE_SECONDS, Holder
from blixard.sandboxes.fleet.placement import LOCAL, has_path_grants
from blixard.sandboxes.fleet.rows import SandboxRow
from blixard.sandboxes.fleet.store import HostStore, P, R
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from blixard.sandboxes.host_calls import DRAIN, HostCall
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.run import FREE_SPACE_HINT
from blixard.system.filesystem import is_full
from blixard.telemetry import LogThrottle
lazy from blixard.core.services.control_plane import ControlPlane

CLEANUP_SECONDS = 600.0
logger = logging.getLogger(__name__)


class LocalStore(HostStore):
    """Makes a worker's calls in-process. They raise ``StoreFull`` until ``open`` has succeeded."""

    def __init__(self, plane: ControlPlane, directory: Path) -> None:
        super().__init__()
        self._data_dir = directory.parent
        self._plane = plane
        self._calls = WorkerCalls(plane, ALL_NAMESPACES, LOCAL, directory=directory)
        self._opening = asyncio.Lock()
        self._is_open = False
        _ = plane.events  # A pause needs this service, and an upgrade may have replaced its files by then.

    async def open(self) -> None:
        async with self._opening:
            # On a full disk, a client locks the store exclusively while it waits for this process.
            if not self._is_open and not is_full(self._data_dir):
                await self._plane.open()
                self._is_open = True

    @property
    def calls(self) -> WorkerCalls:
        if not self._is_open:
            raise StoreFull("the disk is full", hint=FREE_SPACE_HINT)
        return self._calls

    async def call(
        self, method: Callable[Concatenate[WorkerCalls, P], Awaitable[R]], *arguments: P.args, **named: P.kwargs
    ) -> R:
        return await method(self.calls, *arguments, **named)

    async def put_events(self, events: list[SandboxEvent]) -> None:
        await self.calls.put_events(events)

    def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        return self._plane.blobs.read(digest)

    async def put_blob(self, namespace: str, content: Path | AsyncIterator[bytes]) -> str:
        await self.open()
        return await self._plane.uploads.put(namespace, content, is_input=False)

    async def revoke_runs(self) -> None:
        with contextlib.suppress(StoreUnavailable):  # The end of each run then releases its job.
            await self._plane.leases.revoke_local_runs(lambda: True, self._plane.clock.now())


class LocalHolder(Holder):
    """Its sandboxes cannot move, so they may run and pause while their rows cannot be written.

    Users can therefore delete files on a full disk.
    """

    job_store: LocalStore
    is_draining = False
    is_unused = False
    """Whether the last client that used sandboxes has disconnected. They then linger for a while."""

    @functools.cached_property
    def _owners(self) -> dict[str, str]:
        """Maps each temporary sandbox to the client whose exit deletes it."""
        return {}

    @property
    def is_needed(self) -> bool:
        """Whether any sandbox is running and the data directory still exists."""
        return self.spools.exists() and bool(self._active_runs())

    def view(self, record: SandboxRecord) -> SandboxView:
        view = super().view(record)
        if not self.is_unused or view.state is not SandboxState.RUNNING or view.programs or record.in_vm:
            return view
        reason = (
            f"paused: no client is using it; the next call resumes it with its files ({record.expiry}) and, for a "
            "few minutes, its variables"
        )
        return msgspec.structs.replace(record.view(), reason=reason)

    async def dispatch(self, call: HostCall) -> bytes:
        if call.route != DRAIN:
            return await super().dispatch(call)
        await self.pause_all("sandbox.local was disabled")
        for row in await self.job_store.calls.rows.list_held(LOCAL):
            if not has_path_grants(row.record.asked):
                self._unsaved.add(row.id)
                await self._try_upload(row.id)
        await self.reconcile()
        self.is_draining = False
        return encode(None)

    async def _create(self, namespace: str, request: CreateSandboxRequest, owner: str) -> SandboxRecord:
        """Also add the row, because an embedded client may be killed before it could remove that of a failed start."""
        if self.records.find_by_id(request.id) is not None:
            return await super()._create(namespace, request, owner)
        self._check_new(request)
        await self.job_store.open()
        rows = self.job_store.calls.rows
        await rows.create(SandboxRow.new(namespace, request, LOCAL))
        if request.temporary and owner:
            self._owners[request.id] = owner
        try:
            return await super()._create(namespace, request, owner)
        except BaseException:
            self._owners.pop(request.id, None)
            with contextlib.suppress(StoreUnavailable):
                await rows.abandon(request.id)
            raise

    async def _refresh(self, sandbox_id: str) -> None:
        try:
            await self.job_store.open()
            await super()._refresh(sandbox_id)
        except StoreUnavailable:
            if self.records.find_by_id(sandbox_id) is None:
                raise

    async def _restore(self, row: SandboxRow) -> None:
        await super()._restore(row)
        if row.backup is not None:  # From now on, the working copy has the only files, as for any local sandbox.
            await self.job_store.call(WorkerCalls.mark_dirty, row.id, row.record.epoch)

    async def _begin_run(self, record: SandboxRecord) -> str | None:
        try:
            return await super()._begin_run(record)
        except StoreUnavailable:
            if self._is_creating(record.id) or record.is_queued:
                raise
            return None

    async def _upload(self, sandbox_id: str) -> None:
        try:
            if self.is_draining:  # The files may still be those of a restored backup.
                await self._refresh(sandbox_id)
            await super()._upload(sandbox_id)
        except StoreUnavailable:
            if self.is_draining:
                raise

    async def _commit(self, row: SandboxRow) -> None:
        if self.is_draining and not has_path_grants(row.record.asked):
            await super()._commit(row)
            rows = self.job_store.calls.rows
            await rows.update(row.id, lambda row: row.move("", rows.now()))
        else:
            await self.records.sync(self.records.find(row.record.namespace, row.id))

    async def remove(self, sandbox_id: str) -> None:
        self._owners.pop(sandbox_id, None)
        await super().remove(sandbox_id)

    async def remove_temporary(self, owner: str) -> None:
        async def delete(sandbox_id: str) -> None:
            with contextlib.suppress(SandboxNotFound):
                rows = self.job_store.calls.rows
                await rows.delete(sandbox_id, "the creating client exited", lambda row: self.remove(row.id))

        gone = [sandbox_id for sandbox_id, other in self._owners.items() if other == owner]
        for error in filter(None, await asyncio.gather(*map(delete, gone), return_exceptions=True)):
            logger.error("failed to delete a temporary sandbox", exc_info=error)

    async def recover(self) -> None:
        """Finish what a killed host left behind, before serving calls."""
        with contextlib.suppress(StoreFull):
            await self.job_store.open()
            rows = self.job_store.calls.rows
            await self.job_store.revoke_runs()
            for row in await rows.list_held(LOCAL):
                if not row.run:
                    await self.remove(row.id)
                    await rows.abandon(row.id)
            await self.reconcile()
            await self.upload_all()

    async def maintain(self) -> None:
        """Repeat failed writes, and delete expired sandboxes, since embedded mode may run no other maintenance."""
        cleaned_at = -CLEANUP_SECONDS
        throttle = LogThrottle()
        while True:
            try:
                await self.upload_all()
                if time.monotonic() - cleaned_at > CLEANUP_SECONDS:
                    cleaned_at = time.monotonic()
                    await self.clean_up()
            except (BlixardError, OSError) as error:
                if throttle.admit(type(error)):
                    logger.warning("failed to clean up sandboxes; will retry: %s", error)
            await asyncio.sleep(RECONCILE_SECONDS)

    async def clean_up(self) -> None:
        await self.job_store.calls.rows.clean_up(lambda row: row.is_local and row.id not in self._unsaved)
        await self.reconcile()
