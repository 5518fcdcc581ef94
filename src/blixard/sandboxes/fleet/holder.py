"""A worker's sandbox host, whose directories are working copies of the store's sandboxes."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import functools
import logging
import math
import shlex
import socket
import time
import weakref
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from blixard.domain.clock import to_microseconds
from blixard.errors import (
    BlixardError,
    Forbidden,
    LeaseLost,
    LimitExceeded,
    SandboxEnded,
    SandboxNotFound,
    SessionExpired,
    StoreUnavailable,
    Unavailable,
)
from blixard.execution.backends.files.workspace import remove_tree
from blixard.protocol.boxes import DELETE_SANDBOX, PAUSE_SANDBOX, SANDBOX, CreateSandboxRequest
from blixard.sandboxes.agent.messages import encode
from blixard.sandboxes.calls import connect_port, dispatch
from blixard.sandboxes.fleet.checkpoints import Checkpoints, Untrusted
from blixard.sandboxes.fleet.link import Stream, Tasks, race
from blixard.sandboxes.fleet.rows import Checkpoint, SandboxRow, from_stamp
from blixard.sandboxes.fleet.worker_calls import Copies, WorkerCalls
from blixard.sandboxes.host import SandboxHost
from blixard.sandboxes.host_calls import EVICT, FORGET_ALL, HostCall, HostReply, PortCall, decode_request
from blixard.sandboxes.records import CANCELLED, NO_MEMORY, PAUSE_ONE, SandboxRecord, format_expiry
from blixard.sandboxes.request import get_build_image
from blixard.sandboxes.run import SandboxRun
from blixard.system.filesystem import sync_path, translate_os_errors
from blixard.system.garbage import reuse_large_blocks

RECONCILE_SECONDS = 10.0
LEASE_CHECK_SECONDS = 2.0
RESTORED = "the server was restored from a backup"
logger = logging.getLogger(__name__)


class Holder(SandboxHost):
    """Restores a sandbox before it runs here, and uploads it after each run.

    ``LeaseLost`` tells the node that a call had no effect, and that it must read the row again.
    """

    tasks: Tasks
    is_leased: Callable[[], bool]
    reserve_memory: Callable[[int], bool] | None = None
    """Takes MiB from those that the worker offers to jobs, or returns them if negative."""
    is_draining = True
    has_offline_grace = False
    requires_vms = False
    store_id = ""
    """The ID of the server's store. It is empty in the store's own data directory."""

    @functools.cached_property
    def _may_outlive_lease(self) -> weakref.WeakSet[SandboxRun]:
        """The runs that continue during ``worker.offline_grace``."""
        return weakref.WeakSet()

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
        await self.serve_call(call, stream)

    async def serve_call(self, call: HostCall | PortCall, stream: Stream) -> None:
        if isinstance(call, PortCall):
            async with self.connect_port(call) as connected:
                await stream.send(HostReply())
                await stream.relay(connected)
        else:
            reply = await self.dispatch(call)
            reuse_large_blocks(len(call.body) + len(reply))
            await stream.send(HostReply(reply))

    @contextlib.asynccontextmanager
    async def connect_port(self, call: PortCall) -> AsyncIterator[socket.socket]:
        await self._attach(call.sandbox)
        async with connect_port(self, call) as connected:
            yield connected

    async def dispatch(self, call: HostCall) -> bytes:
        if call.route == EVICT:
            return encode(await self._evict(call.namespace))
        if call.route == FORGET_ALL:
            for record in self.records.list_all(call.namespace):
                await self.remove(record.id)
            return encode(None)
        if (sandbox_id := call.parameters.get("sandbox")) is None:
            return await dispatch(self, call)
        if call.route == DELETE_SANDBOX.name:
            await self.remove(sandbox_id)
            return encode(None)
        if call.route != SANDBOX.name:  # A view must not wait for a start.
            await self._attach(sandbox_id)
        if call.route != PAUSE_SANDBOX.name:
            return await dispatch(self, call)
        async with self._gate(sandbox_id):
            reply = await dispatch(self, call)
            await self._upload(sandbox_id)
            return reply

    async def _evict(self, namespace: str) -> bool:
        if idle := await self._find_idle(self._active_runs(namespace)):
            await self._pause_least_recent(idle)
        await self.upload_all(namespace)  # Stopped runs count toward the quota until they are reported.
        return bool(idle)

    async def remove(self, sandbox_id: str) -> None:
        if (record := self.records.find_by_id(sandbox_id)) is not None:
            if self._is_foreign(record):
                return
            self._images.cancel(record)
        async with self._gate(sandbox_id):
            await self._discard(sandbox_id)
        with contextlib.suppress(StoreUnavailable):
            await self.job_store.flush_events()

    # -- runs --------------------------------------------------------------------------------------------------------

    async def _create(self, namespace: str, request: CreateSandboxRequest, owner: str) -> SandboxRecord:
        if self.records.find_by_id(request.id) is not None:
            async with self._gate(request.id):
                if await self._find_copy(await self.job_store.call(WorkerCalls.get_row, request.id)) is None:
                    await self._discard(request.id)
        try:
            return await super()._create(namespace, request, owner)
        finally:
            if self.records.find_by_id(request.id) is None:
                self._unsaved.discard(request.id)

    async def _ensure_running(self, record: SandboxRecord, *, may_wake: bool) -> SandboxRun:
        if self._is_running(record.id) and not (self.is_draining or self._lock(record).locked()):
            return self._runs[record.id]
        async with self._gate(record.id):
            if self.is_draining or self.records.find_by_id(record.id) is not record:
                raise LeaseLost("it is handing the sandbox over")
            return await super()._ensure_running(record, may_wake=may_wake)

    async def _start(self, record: SandboxRecord) -> SandboxRun:
        if self.requires_vms and not record.in_vm:  # Placement does not apply to a sandbox whose files are only here.
            raise Forbidden(
                "the sandbox has standard isolation, but its worker now requires maximum",
                hint="lower sandbox.minimum_isolation on that worker",
            )
        with contextlib.ExitStack() as reservation:
            if record.in_vm and (reserve := self.reserve_memory) is not None:
                size = self.get_machines().get_memory_mb(record)
                while not reserve(size):
                    if not (idle := await self._find_idle([run for run in self._active_runs() if run.record.in_vm])):
                        raise LimitExceeded(
                            f"the worker has no {size} MiB of worker.memory left", field=NO_MEMORY, hint=PAUSE_ONE
                        )
                    await self._pause_least_recent(idle)
                reservation.callback(reserve, -size)
            self._unsaved.add(record.id)
            try:
                job = await self._begin_run(record)
                run = await super()._start(record)
                run.job = job
            except BlixardError:
                if not self._is_creating(record.id):
                    self.tasks.start(self._try_upload(record.id))
                raise
            held = reservation.pop_all()
            run.on_stop(lambda _: held.close())
            self._start_classifying([run])
            return run

    async def _begin_run(self, record: SandboxRecord) -> str | None:
        row = await self.job_store.call(WorkerCalls.begin_run, record.id, record.epoch)
        record.epoch = row.record.epoch
        record.store = self.store_id
        record.advance_stamp(row.stamp)
        return row.job

    async def watch(self) -> None:
        await race(super().watch(), self._watch_leases())  # separately, so that a broken link delays no timeout

    async def _watch_leases(self) -> None:
        while True:
            await asyncio.sleep(LEASE_CHECK_SECONDS)
            with contextlib.suppress(BlixardError, OSError):  # The end of the session pauses every sandbox.
                await self.check_leases()
                self._start_classifying(self._active_runs())  # Limits can change.

    def _start_classifying(self, runs: list[SandboxRun]) -> None:
        if self.has_offline_grace and runs:
            self.tasks.start(self._classify(runs))

    async def _classify(self, runs: list[SandboxRun]) -> None:
        """Ask the server which runs may outlive the lease. Without its response, a new run may not."""
        namespaces = {run.job: run.record.namespace for run in runs if run.job is not None}
        with contextlib.suppress(BlixardError, OSError):
            strict = set(await self.job_store.call(WorkerCalls.list_strict, namespaces))
            for run in runs:
                if run.job is None or run.job in strict:
                    self._may_outlive_lease.discard(run)
                else:
                    self._may_outlive_lease.add(run)

    def has_runs(self) -> bool:
        return bool(self._active_runs())

    def go_offline(self, reason: str) -> None:
        """Pause the sandboxes that may not outlive the lease, including those that are starting."""
        for record in self.records.list_all():
            is_active = self._is_running(record.id) or record.id in self._starting
            if is_active and self._runs.get(record.id) not in self._may_outlive_lease:
                self.tasks.start(self._pause_when_started(record, reason))

    async def check_leases(self) -> None:
        """Pause the sandboxes whose jobs were cancelled or lost."""
        if runs := {run.job: run for run in self._active_runs() if run.job is not None}:
            for job, is_cancelled in (await self.job_store.call(WorkerCalls.list_revoked)).items():
                if job in runs and not runs[job].has_stopped:
                    await self.pause(runs[job].record, CANCELLED if is_cancelled else "the sandbox's lease was lost")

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
        await asyncio.gather(*(self._pause_when_started(record, reason) for record in self.records.list_all()))

    async def _pause_when_started(self, record: SandboxRecord, reason: str) -> None:
        async with self._gate(record.id):
            await self.pause(record, reason)

    async def hand_over(self, reason: str) -> None:
        """Refuse new runs, pause every sandbox, and upload them in turn, so that a deadline strands the fewest."""
        self.is_draining = True
        records = sorted(self.records.list_all(), key=lambda record: (record.in_vm, self._sizes.get(record.id, 0)))
        pauses = {self.tasks.start(self._pause_when_started(record, reason)): record.id for record in records}
        while pauses:
            # Cancelling this wait does not interrupt the pauses, which would lose a VM's memory.
            await asyncio.wait(pauses, return_when=asyncio.FIRST_COMPLETED)
            for pause in [pause for pause in pauses if pause.done()]:
                await self._try_upload(pauses.pop(pause))

    def report_unsaved(self) -> None:
        """Log the sandboxes whose latest files are only on this worker."""
        for record in self.records.list_all():
            if record.id in self._unsaved:
                logger.warning(
                    "sandbox %s was not uploaded, so its latest files are only in %s; keep this disk until the worker "
                    "has reconnected",
                    record.asked.name or record.id,
                    self.records.path(record.id),
                )

    async def upload_all(self, namespace: str | None = None) -> None:
        chosen = self._unsaved - self._starting
        if namespace is not None:
            chosen &= {record.id for record in self.records.list_all(namespace)}
        await asyncio.gather(*map(self._try_upload, chosen))

    # -- working copies ----------------------------------------------------------------------------------------------

    @functools.cached_property
    def _unsaved(self) -> set[str]:
        """The sandboxes that may be dirty."""
        return set()

    async def _attach(self, sandbox_id: str) -> None:
        """Make the working copy and its options current, unless the sandbox is running or starting."""
        if self._is_running(sandbox_id) or sandbox_id in self._starting:
            return
        async with self._gate(sandbox_id):
            if not self._is_running(sandbox_id):
                await self._refresh(sandbox_id)

    async def _refresh(self, sandbox_id: str) -> None:
        row = await self.job_store.call(WorkerCalls.get_row, sandbox_id)
        if not row.run or self._is_creating(sandbox_id):
            raise LeaseLost("the sandbox is still being created")
        copy = await self._find_copy(row)
        if copy is None or not await self._is_intact(copy, row):
            await self._restore(row)
        else:
            copy.asked, copy.had_secrets = row.record.asked, row.record.had_secrets

    async def _find_copy(self, row: SandboxRow) -> SandboxRecord | None:
        """Return the current working copy. Raise ``Unavailable`` if it is gone and the checkpoint is older."""
        copy = self.records.find_by_id(row.id)
        if copy is not None and row.is_dirty and not copy.epoch:  # Its label was lost, or is from release 0.3.0.
            copy = self.records.add(msgspec.structs.replace(row.record, is_awake=row.session is not None, stamp=0))
        if copy is not None and self._is_current(copy, row):
            copy.epoch = row.record.epoch  # It is later if the store was restored.
            return copy
        if row.is_dirty:
            await self.job_store.call(WorkerCalls.end_run, row.id, row.run, None)
            raise msgspec.structs.replace(row, is_missing=True).stranded_error()
        return None

    def _is_current(self, copy: SandboxRecord, row: SandboxRow) -> bool:
        predates_checkpoint = 0 < copy.stamp < row.stamp
        return copy.ended_at is None and copy.epoch >= row.record.epoch and not predates_checkpoint

    async def _is_intact(self, copy: SandboxRecord, row: SandboxRow) -> bool:
        """Compare a copy with the checkpoint that it should equal, once after the worker has started."""
        saved = row.checkpoint
        if row.id in self.records.unverified and saved is not None and not row.is_dirty and copy.stamp <= row.stamp:
            key = await self.job_store.call(WorkerCalls.get_key, row.id) if saved.is_encrypted else None
            try:
                if not await self._open_checkpoints(row.id, key).matches(self.records.path(row.id), saved.manifest):
                    return False
            except Unavailable:
                if not copy.stamp:  # Otherwise the copy was synced, and is better than an unreadable checkpoint.
                    raise
        self.records.unverified.discard(row.id)
        return True

    def _open_checkpoints(self, sandbox_id: str, key: bytes | None) -> Checkpoints:
        return Checkpoints(
            lambda content: self.job_store.call(WorkerCalls.put_chunk, sandbox_id, content),
            lambda digest: self.job_store.call(WorkerCalls.get_chunk, sandbox_id, digest),
            key,
            self.records.index_path(sandbox_id),
        )

    async def _restore(self, row: SandboxRow) -> None:
        copy = self.records.find_by_id(row.id)
        if copy is not None and not self._is_foreign(copy):
            if copy.epoch != row.record.epoch:
                await self._keep_if_newer(copy, row.get_disposable(row.holder))
            elif not copy.stamp:  # Release 0.4 labeled it, so it may be damaged or newer.
                await self._set_aside(copy)
        await self._discard(row.id)
        if (saved := row.checkpoint or row.backup) is not None:
            key = await self.job_store.call(WorkerCalls.get_key, row.id) if saved.is_encrypted else None
            lock = None if (image := get_build_image(row.record.asked)) is None else image.lock
            limits = None if saved.is_trusted else Untrusted(row.record.in_vm, self._disk, lock)
            partial = self.spools / row.id
            with translate_os_errors(partial, "the files"):
                try:
                    await self._open_checkpoints(row.id, key).restore(partial, saved.manifest, limits)
                    await asyncio.to_thread(sync_path, partial.rename(self.records.path(row.id)).parent)
                finally:
                    await asyncio.to_thread(remove_tree, str(partial))
        self.records.save(self.records.add(msgspec.structs.replace(row.record, stamp=row.stamp, store=self.store_id)))

    async def _keep_if_newer(self, copy: SandboxRecord, disposable: tuple[int, int]) -> None:
        """Set an obsolete copy aside if it has changes that the store neither saved nor gave up on request."""
        if copy.stamp and (copy.epoch, copy.stamp) > disposable:
            await self._report_kept(copy, copy.get_unsaved_expiry(dt.datetime.now(dt.UTC)))
            await self._set_aside(copy)

    async def _set_aside(self, copy: SandboxRecord) -> None:
        await self.pause(copy, RESTORED)
        path, until = self.records.set_aside(copy)
        _log_kept(copy, path, until)

    async def _report_kept(self, copy: SandboxRecord, until: dt.datetime) -> bool:
        """Notify the sandbox's users of files that the store lacks. Return whether the server has recorded that."""
        try:
            await self.job_store.call(WorkerCalls.report_kept, copy.id, to_microseconds(until))
        except SandboxNotFound, SandboxEnded:
            return False
        return True

    async def _upload(self, sandbox_id: str) -> None:
        if self._is_running(sandbox_id):
            return
        store = self.job_store
        row = await store.call(WorkerCalls.get_row, sandbox_id)
        if row.is_dirty or await self._reclaim(row):
            await store.flush_events()
            await store.call(WorkerCalls.end_run, row.id, row.run, await self._find_copy(row))
            await self._commit(row)
        self._unsaved.discard(sandbox_id)

    async def _reclaim(self, row: SandboxRow) -> bool:
        """Mark a clean sandbox as dirty if its copy is newer than its checkpoint, and return whether it is."""
        copy = await self._find_copy(row)
        if copy is None or copy.stamp <= row.stamp:
            return False
        await self.job_store.call(WorkerCalls.mark_dirty, row.id, copy.epoch)
        self._unsaved.add(row.id)
        await self.pause(copy, RESTORED)  # The store has no job for this run.
        return True

    async def _commit(self, row: SandboxRow) -> None:
        copy = self.records.find(row.record.namespace, row.id)
        copy.advance_stamp(row.stamp)
        await self.records.sync(copy)  # The next run builds on these files, and then replaces the checkpoint.
        key = await self.job_store.call(WorkerCalls.get_key, row.id)
        # An untrusted manifest could pair the hash of a chunk that this worker is about to save with other content.
        previous = row.checkpoint.manifest if row.checkpoint is not None and row.checkpoint.is_trusted else ()
        async with self._lock_files(row.id):
            manifest, chunks = await self._open_checkpoints(row.id, key).save(self.records.path(row.id), previous)
        checkpoint = Checkpoint(manifest, from_stamp(copy.stamp), key is not None)
        await self.job_store.call(WorkerCalls.commit, row.id, row.run, checkpoint, chunks)

    async def _try_upload(self, sandbox_id: str) -> None:
        try:
            async with self._gate(sandbox_id):
                if sandbox_id in self._unsaved:
                    await self._upload(sandbox_id)
        except LeaseLost, SandboxEnded, SandboxNotFound:
            self._unsaved.discard(sandbox_id)
        except BlixardError as error:
            logger.warning("cannot upload sandbox %s; its files stay on this worker: %s", sandbox_id, error)

    async def _discard(self, sandbox_id: str) -> None:
        self._unsaved.discard(sandbox_id)
        self._unknown.pop(sandbox_id, None)
        if (record := self.records.find_by_id(sandbox_id)) is not None:
            if self._is_foreign(record) and self.records.path(sandbox_id).exists():
                _log_foreign(record, self.records.set_aside_foreign(record))
            await self.end(record, "on request")
        else:
            await self.records.delete(sandbox_id)

    async def reconcile(self) -> None:
        """Upload stopped sandboxes that are still dirty, and delete the copies that the store has replaced."""
        records = {record.id: record for record in self.records.list_all()}
        epochs = {sandbox_id: record.epoch for sandbox_id, record in records.items()}
        copies = await self.job_store.call(WorkerCalls.compare_copies, epochs)
        returned = [key for key in copies.missing if await self._has_returned(records[key])]
        self._unsaved.update(copies.dirty, returned)
        newer = [key for key, stamp in copies.stamps.items() if key in records and records[key].stamp > stamp]
        for sandbox_id in newer:
            await self._try_reclaim(sandbox_id)
        for sandbox_id in (*copies.dirty, *returned, *newer):
            if not (self.is_draining or self._is_running(sandbox_id) or self._gate(sandbox_id).locked()):
                self.tasks.start(self._try_upload(sandbox_id))
        self._claim_unowned([*copies.dirty, *copies.stamps])
        foreign = await self._keep_foreign(records, copies)
        latest = math.inf if copies.expired_before is None else copies.expired_before
        expired = [key for key in set(copies.unknown) - foreign if not await self._keeps_unknown(records[key], latest)]
        for sandbox_id in {*copies.obsolete, *expired} - foreign:
            async with self._gate(sandbox_id):
                if self.records.find_by_id(sandbox_id) is records.get(sandbox_id) and not self._is_creating(sandbox_id):
                    if sandbox_id in copies.disposable:
                        await self._keep_if_newer(records[sandbox_id], copies.disposable[sandbox_id])
                    await self._discard(sandbox_id)
        await asyncio.to_thread(self.records.delete_expired, latest)

    async def _has_returned(self, copy: SandboxRecord) -> bool:
        """Return whether this is the copy that was missing. Reporting an older one again would delay the expiry."""
        try:
            return self._is_current(copy, await self.job_store.call(WorkerCalls.get_row, copy.id))
        except LeaseLost, SandboxEnded, SandboxNotFound:
            return False

    async def _try_reclaim(self, sandbox_id: str) -> None:
        if self._gate(sandbox_id).locked():  # A start or an upload is about to update the row.
            return
        async with self._gate(sandbox_id):
            with contextlib.suppress(LeaseLost, SandboxEnded, SandboxNotFound):
                row = await self.job_store.call(WorkerCalls.get_row, sandbox_id)
                if not row.is_dirty:
                    await self._reclaim(row)

    @functools.cached_property
    def _unknown(self) -> dict[str, dt.datetime]:
        """When each unknown copy that has been reported expires."""
        return {}

    async def _keeps_unknown(self, copy: SandboxRecord, latest: float) -> bool:
        """Return whether to keep a copy that its own store does not know, as after a rollback of its disk."""
        if self._is_running(copy.id) or self._is_creating(copy.id) or copy.ended_at is not None:
            return True
        now = dt.datetime.fromtimestamp(min(time.time(), latest), dt.UTC)
        expires_at = copy.kept_since + copy.stray_keep
        if copy.id not in self._unknown:
            until = copy.get_unsaved_expiry(copy.used_at)
            if until < now or not await self._report_kept(copy, until):
                until = expires_at
            self._unknown[copy.id] = until
            if now < until:
                _log_kept(copy, self.records.path(copy.id), until)
        return now < max(self._unknown[copy.id], expires_at)

    # -- other stores' copies ----------------------------------------------------------------------------------------

    def _is_foreign(self, copy: SandboxRecord) -> bool:
        return bool(copy.store and self.store_id) and copy.store != self.store_id

    def _claim_unowned(self, held: list[str]) -> None:
        """Add the store's ID to labels from before release 0.7, once the store has confirmed that it uses them."""
        for copy in filter(None, map(self.records.find_by_id, held)):
            if self.store_id and copy.epoch and not copy.store:
                copy.store = self.store_id
                self.records.save(copy)

    @functools.cached_property
    def _reported_foreign(self) -> set[str]:
        return set()

    async def _keep_foreign(self, records: dict[str, SandboxRecord], copies: Copies) -> set[str]:
        """Return the copies that this store has no use for but may not delete, and report each of them once."""
        foreign = {key for key in copies.obsolete if self._is_foreign(records[key])}
        foreign |= {key for key in copies.unknown if records[key].store != self.store_id and not self._is_creating(key)}
        self._reported_foreign.intersection_update(foreign)
        for sandbox_id in foreign - self._reported_foreign:
            copy = records[sandbox_id]
            _log_foreign(copy, self.records.path(sandbox_id))
            self._reported_foreign.add(sandbox_id)
            if (copy.epoch, copy.stamp) > copies.disposable.get(sandbox_id, (0, 0)):
                await self._report_kept(copy, copy.get_unsaved_expiry(dt.datetime.now(dt.UTC)))
        return foreign


def _log_foreign(copy: SandboxRecord, path: Path) -> None:
    logger.warning(
        "this worker keeps files of sandbox %s for %s; if that store is gone, stop the worker and run `rm -r %s`",
        copy.asked.name or copy.id,
        copy.store or "an unknown store",
        shlex.quote(str(path)),
    )


def _log_kept(copy: SandboxRecord, path: Path, until: dt.datetime) -> None:
    logger.warning(
        "this worker has files of sandbox %s that the server lacks; they are in %s, and are %s",
        copy.asked.name or copy.id,
        path,
        format_expiry(until),
    )
