"""A worker's sandbox host, whose directories are working copies of the store's sandboxes."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import functools
import logging
import weakref
from collections.abc import Callable

import msgspec

from blixard.errors import BlixardError, LeaseLost, SandboxEnded, SandboxNotFound, SessionExpired
from blixard.execution.backends.files.workspace import remove_tree
from blixard.protocol.boxes import DELETE_SANDBOX, PAUSE_SANDBOX, SANDBOX, CreateSandboxRequest
from blixard.sandboxes.calls import connect_port, dispatch
from blixard.sandboxes.fleet.checkpoints import Checkpoints
from blixard.sandboxes.fleet.link import Stream, Tasks
from blixard.sandboxes.fleet.remote_store import RemoteStore
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow
from blixard.sandboxes.fleet.worker_calls import WorkerCalls
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.host_calls import EVICT, HostCall, HostReply, PortCall, decode_request
from blixard.sandboxes.messages import encode
from blixard.sandboxes.records import SandboxRecord, SandboxRecords
from blixard.sandboxes.run import SandboxRun

logger = logging.getLogger(__name__)


class WorkingCopies(SandboxRecords):
    def _check_new(self, namespace: str, request: CreateSandboxRequest) -> None:
        """Check nothing: the node has, and an obsolete copy may still have the name."""


class Holder(SandboxHost):
    """Restores a sandbox before it runs here, and uploads it after each run.

    ``LeaseLost`` tells the node that a call had no effect, and that it must read the row again.
    """

    job_store: RemoteStore
    tasks: Tasks
    is_leased: Callable[[], bool]
    is_draining = True

    @functools.cached_property
    def _gates(self) -> weakref.WeakValueDictionary[str, asyncio.Lock]:
        return weakref.WeakValueDictionary()

    def _gate(self, sandbox_id: str) -> asyncio.Lock:
        """Return the lock that keeps a sandbox from starting while its copy is restored, uploaded or deleted."""
        return self._gates.setdefault(sandbox_id, asyncio.Lock())

    def _is_running(self, sandbox_id: str) -> bool:
        return (run := self._runs.get(sandbox_id)) is not None and not run.has_stopped

    # -- calls -------------------------------------------------------------------------------------------------------

    async def serve(self, stream: Stream) -> None:
        call = decode_request(await stream.receive())
        if not self.is_leased():
            raise LeaseLost("its lease has expired")
        if isinstance(call, PortCall):
            await self._attach(call.sandbox)
            async with connect_port(self, call) as connected:
                await stream.send(HostReply())
                await stream.relay(connected)
        else:
            await stream.send(HostReply(await self._dispatch(call)))

    async def _dispatch(self, call: HostCall) -> bytes:
        if call.route == EVICT:
            if idle := await self._find_idle(self._active_runs(call.namespace)):
                await self._pause_least_recent(idle)
                await asyncio.gather(*(self._try_upload(run.record.id) for run in idle if run.has_stopped))
            return encode(bool(idle))
        if (sandbox_id := call.parameters.get("sandbox")) is None:
            return await dispatch(self, call)
        if call.route == DELETE_SANDBOX.name:
            if (record := self.records.find_by_id(sandbox_id)) is not None:
                self._images.cancel(record)
            async with self._gate(sandbox_id):
                await self._discard(sandbox_id)
            await self.job_store.flush_events()
            return encode(None)
        if call.route != SANDBOX.name:  # A view must not wait for a start.
            await self._attach(sandbox_id)
        if call.route != PAUSE_SANDBOX.name:
            return await dispatch(self, call)
        async with self._gate(sandbox_id):
            reply = await dispatch(self, call)
            await self._upload(sandbox_id)
            return reply

    # -- runs --------------------------------------------------------------------------------------------------------

    async def _create(self, namespace: str, request: CreateSandboxRequest, owner: str) -> SandboxRecord:
        if (known := self.records.find_by_id(request.id)) is not None:
            async with self._gate(request.id):
                if known.epoch != (await self.job_store.call(WorkerCalls.get_row, request.id)).record.epoch:
                    await self._discard(request.id)
        return await super()._create(namespace, request, owner)

    async def _ensure_running(self, record: SandboxRecord, *, may_wake: bool) -> SandboxRun:
        async with self._gate(record.id):
            if self.is_draining or self.records.find_by_id(record.id) is not record:
                raise LeaseLost("it is handing the sandbox over")
            return await super()._ensure_running(record, may_wake=may_wake)

    async def _start(self, record: SandboxRecord) -> SandboxRun:
        self._unsaved.add(record.id)
        try:
            record.epoch = (await self.job_store.call(WorkerCalls.begin_run, record.id, record.epoch)).record.epoch
            return await super()._start(record)
        except BlixardError:
            self.tasks.start(self._try_upload(record.id))
            raise

    def _on_run_stopped(self, run: SandboxRun) -> None:
        super()._on_run_stopped(run)
        if run.pause is not None and not self.is_draining:
            self.tasks.start(self._try_upload(run.record.id))

    async def _check(self, run: SandboxRun) -> None:
        with contextlib.suppress(SessionExpired):  # The end of the session pauses the sandbox.
            await super()._check(run)

    async def pause_all(self, reason: str) -> None:
        """Refuse new runs, and pause every sandbox without uploading it."""
        self.is_draining = True

        async def pause(record: SandboxRecord) -> None:
            async with self._gate(record.id):
                await self.pause(record, reason)

        await asyncio.gather(*map(pause, self.records.list_all()))

    async def upload_all(self) -> None:
        await asyncio.gather(*map(self._try_upload, self._unsaved))

    # -- working copies ----------------------------------------------------------------------------------------------

    @functools.cached_property
    def _unsaved(self) -> set[str]:
        """The sandboxes that may be dirty."""
        return set()

    async def _attach(self, sandbox_id: str) -> None:
        """Make the working copy and its options current, unless the sandbox is running."""
        if self._is_running(sandbox_id):
            return
        async with self._gate(sandbox_id):
            if self._is_running(sandbox_id):
                return
            row = await self.job_store.call(WorkerCalls.get_row, sandbox_id)
            if not row.run:
                raise LeaseLost("the sandbox is still being created")
            if (copy := await self._find_copy(row)) is None:
                await self._restore(row)
            else:
                copy.asked, copy.had_secrets = row.record.asked, row.record.had_secrets

    async def _find_copy(self, row: SandboxRow) -> SandboxRecord | None:
        """Return the current working copy. Raise ``Unavailable`` if it is gone and the checkpoint is older."""
        copy = self.records.find_by_id(row.id)
        if copy is not None and row.is_dirty and not copy.epoch:  # Its record was corrupt or not saved.
            copy.namespace, copy.epoch = row.record.namespace, row.record.epoch
        if copy is not None and copy.ended_at is None and copy.epoch == row.record.epoch:
            return copy
        if row.is_dirty:
            await self.job_store.call(WorkerCalls.end_run, row.id, row.run, None)
            raise msgspec.structs.replace(row, is_missing=True).stranded_error()
        return None

    def _open_checkpoints(self, sandbox_id: str, key: bytes | None) -> Checkpoints:
        return Checkpoints(
            lambda content: self.job_store.call(WorkerCalls.put_chunk, sandbox_id, content),
            lambda digest: self.job_store.call(WorkerCalls.get_chunk, sandbox_id, digest),
            key,
        )

    async def _restore(self, row: SandboxRow) -> None:
        await self._discard(row.id)
        try:
            if (saved := row.checkpoint) is not None:
                key = await self.job_store.call(WorkerCalls.get_key, row.id) if saved.is_encrypted else None
                await self._open_checkpoints(row.id, key).restore(self.records.path(row.id), saved.manifest)
            self.records.save(row.record)  # Last, because a directory without a record is incomplete.
        except BaseException:
            await self._discard(row.id)
            raise

    async def _upload(self, sandbox_id: str) -> None:
        if self._is_running(sandbox_id):
            return
        store = self.job_store
        row = await store.call(WorkerCalls.get_row, sandbox_id)
        if row.is_dirty:
            await store.flush_events()
            await store.call(WorkerCalls.end_run, row.id, row.run, await self._find_copy(row))
            key = await store.call(WorkerCalls.get_key, row.id)
            previous = () if row.checkpoint is None else row.checkpoint.manifest
            manifest, chunks = await self._open_checkpoints(row.id, key).save(self.records.path(row.id), previous)
            checkpoint = Checkpoint(manifest, dt.datetime.now(dt.UTC), key is not None)
            await store.call(WorkerCalls.commit, row.id, row.run, checkpoint, chunks)
        self._unsaved.discard(sandbox_id)

    async def _try_upload(self, sandbox_id: str) -> None:
        try:
            async with self._gate(sandbox_id):
                if sandbox_id in self._unsaved:
                    await self._upload(sandbox_id)
        except (LeaseLost, SandboxEnded, SandboxNotFound):
            self._unsaved.discard(sandbox_id)
        except BlixardError as error:
            logger.warning("cannot upload sandbox %s; its files stay on this worker: %s", sandbox_id, error)

    async def _discard(self, sandbox_id: str) -> None:
        self._unsaved.discard(sandbox_id)
        if (record := self.records.find_by_id(sandbox_id)) is not None:
            await self.end(record, "on request", has_event=False)
            await asyncio.to_thread(self.records.delete, record)
        await asyncio.to_thread(remove_tree, str(self.records.path(sandbox_id)))

    async def reconcile(self) -> None:
        """Upload stopped sandboxes that are still dirty, and delete the copies that the store has replaced."""
        records = {record.id: record for record in self.records.list_all()}
        epochs = {sandbox_id: record.epoch for sandbox_id, record in records.items()}
        copies = await self.job_store.call(WorkerCalls.compare_copies, epochs)
        self._unsaved.update(copies.dirty)
        for sandbox_id in copies.dirty:
            if not (self._is_running(sandbox_id) or self._gate(sandbox_id).locked()):
                self.tasks.start(self._try_upload(sandbox_id))
        # An unknown copy may belong to another server, so it is kept until it expires.
        expired = [key for key in copies.unknown if records[key].is_expired and not self._is_running(key)]
        for sandbox_id in (*copies.obsolete, *expired):
            async with self._gate(sandbox_id):
                if self.records.find_by_id(sandbox_id) is records[sandbox_id] and sandbox_id not in self._creating:
                    await self._discard(sandbox_id)

    async def _clean_up(self) -> None:
        """Delete what an interrupted restore left behind. The store decides when sandboxes expire."""
        for path in list(self.spools.parent.glob("box_*")):
            if self.records.find_by_id(path.name) is None and not (gate := self._gate(path.name)).locked():
                async with gate:
                    await self._discard(path.name)
