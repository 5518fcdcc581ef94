"""The store's rows for sandboxes on workers. Every update is conditional on the version that was read."""

from __future__ import annotations

import asyncio
import datetime as dt
import hashlib
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from blixard.domain.event import EventType, SandboxEvent
from blixard.domain.text.quantities import format_duration
from blixard.errors import SandboxNotFound, Unavailable
from blixard.protocol.boxes import SANDBOXES, SandboxesQuery, SandboxState, SandboxView
from blixard.sandboxes.fleet.placement import FleetWorker, has_path_grants
from blixard.sandboxes.records import ENDED_SECONDS, MAX_ENDED, SandboxRecord, quota_error, sandbox_ended_error

if TYPE_CHECKING:
    from blixard.core.services.control_plane import ControlPlane

KEY_BYTES = 64
"""Half encrypts the chunks, and half derives their nonces."""
WORKER_LOST = "the sandbox's worker was lost"


class Checkpoint(msgspec.Struct, frozen=True):
    manifest: list[str]
    at: dt.datetime
    is_encrypted: bool


class SandboxRow(msgspec.Struct, kw_only=True):
    """A sandbox's record, and where its latest files are."""

    record: SandboxRecord
    version: int = 0
    holder: str = ""
    """Identifies the worker directory that has the working copy."""
    worker: str | None = None
    session: str | None = None
    """The worker's session, during a run."""
    run: int = 0
    is_dirty: bool = False
    """Whether the working copy may be newer than the checkpoint."""
    is_missing: bool = False
    """Whether the holder has reported that the working copy is gone."""
    checkpoint: Checkpoint | None = None
    source: str | None = None
    """For a fork, the sandbox whose holder creates it."""

    @property
    def id(self) -> str:
        return self.record.id

    @property
    def is_pinned(self) -> bool:
        """Whether only the holder has what the sandbox needs."""
        return self.is_dirty or bool(self.holder and self.run and has_path_grants(self.record.asked))

    def check_exists(self) -> None:
        if self.record.ended_at is not None:
            raise sandbox_ended_error(self.record)

    def move(self, holder: str) -> None:
        """Make all existing working copies obsolete."""
        self.holder, self.session, self.is_dirty, self.is_missing = holder, None, False, False
        self.record.epoch += 1

    def find_holder(self, workers: Sequence[FleetWorker]) -> FleetWorker | None:
        return next((worker for worker in workers if worker.holder == self.holder), None)

    def is_running(self, workers: Sequence[FleetWorker]) -> bool:
        return any(worker.session == self.session for worker in workers)

    def view(self, workers: Sequence[FleetWorker], live: SandboxView | None = None) -> SandboxView:
        """Return the view. ``live`` is the one that its worker has reported."""
        view = self.record.view()
        if self.is_running(workers):
            view = live or self.record.view(reason=f"running: worker {self.worker} is not responding")
        elif not self.run and self.record.ended_at is None:
            view = msgspec.structs.replace(view, state=SandboxState.PENDING, reason="pending: waiting for a worker")
        elif self.is_missing or (self.is_pinned and self.find_holder(workers) is None):
            error = self.stranded_error()
            view = msgspec.structs.replace(view, reason=f"paused: {error.message}; {error.hint}", is_stranded=True)
        saved = None if self.checkpoint is None else self.checkpoint.at
        return msgspec.structs.replace(view, worker=self.worker, checkpoint_at=saved)

    def stranded_error(self) -> Unavailable:
        saved = "it has no checkpoint, so a rollback leaves it empty"
        if self.checkpoint is not None:
            saved = f"its last checkpoint is from {self.checkpoint.at:%Y-%m-%d %H:%M:%S} UTC"
        what = "latest files" if self.is_dirty else "granted paths"
        where = (
            f"missing from worker {self.worker}" if self.is_missing else f"on worker {self.worker}, which is offline"
        )
        return Unavailable(
            f"the sandbox's {what} are {where}; {saved}",
            hint="start that worker with its data directory, or accept the loss with "
            f"`blixard sandbox resume {self.record.asked.name or self.id} --rollback`",
        )


decode_row = msgspec.json.Decoder(SandboxRow).decode


class SandboxRows:
    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self._table = plane.sandbox_rows

    async def get(self, sandbox_id: str) -> SandboxRow:
        if (body := await self._table.find(None, sandbox_id)) is None:
            raise SandboxNotFound(sandbox_id)
        return decode_row(body)

    async def list_all(self, namespace: str) -> list[SandboxRow]:
        return list(map(decode_row, await self._table.list_all(namespace)))

    async def list_workers(self, namespace: str) -> list[FleetWorker]:
        return [msgspec.json.decode(body, type=FleetWorker) for body in await self._table.list_workers(namespace)]

    async def add(self, row: SandboxRow) -> bool:
        """Store a new row. Return False if its id or name is taken."""
        row.record.epoch = self._plane.clock.now()  # A failed attempt with the same id may have left a working copy.
        return await self._table.add(row.id, msgspec.json.encode(row).decode())

    async def save(self, row: SandboxRow, *, quota: int | None = None, chunks: list[str] | None = None) -> bool:
        """Store a row unless it has changed since it was read. With ``chunks``, release all its other chunks."""
        namespace, row.version = row.record.namespace, row.version + 1
        body = msgspec.json.encode(row).decode()
        local = 0 if quota is None else await self._count_local(namespace)
        if await self._table.update(
            namespace, row.id, row.version - 1, body, quota=quota and quota - local, chunks=chunks
        ):
            return True
        if quota is not None and (used := local + await self._table.count_running(namespace, row.id)) >= quota:
            raise quota_error(namespace, used, quota)
        return False

    async def _count_local(self, namespace: str) -> int:
        """Return how many sandboxes run on a standalone server's own host."""
        if self._plane.replication is not None:
            return 0
        query = SandboxesQuery(state=(SandboxState.RUNNING,))
        views = await self._plane.sandboxes.call(SANDBOXES, namespace, {}, None, query, is_served=True, may_wake=False)
        return sum(view.worker is None for view in views)

    async def update(self, sandbox_id: str, change: Callable[[SandboxRow], object]) -> SandboxRow:
        """Apply ``change`` to the current row of an existing sandbox."""
        while True:
            row = await self.get(sandbox_id)
            row.check_exists()
            change(row)
            if await self.save(row):
                return row

    async def end(self, row: SandboxRow, reason: str) -> bool:
        row.record.ended_at, row.record.end, row.checkpoint = dt.datetime.now(dt.UTC), reason, None
        row.move("")
        return await self.save(row, chunks=[])

    async def add_event(self, row: SandboxRow, kind: EventType, reason: str | None) -> None:
        namespace, name, now = row.record.namespace, row.record.asked.name, self._plane.clock.now()
        await self._plane.events.add(
            [SandboxEvent(namespace=namespace, id=row.id, name=name, type=kind, at=now, reason=reason)]
        )

    async def put_chunk(self, sandbox_id: str, content: bytes) -> str:
        await self._table.add_chunk(sandbox_id, hashlib.sha256(content).hexdigest())
        return await self._plane.blobs.put(content)

    async def get_key(self, row: SandboxRow) -> bytes | None:
        """Return the key for the checkpoints of a sandbox that has had secrets, creating it if necessary."""
        if not (row.record.asked.secrets or row.record.had_secrets):
            return None
        ring, purpose = await asyncio.to_thread(self._plane.keys.ring), f"sandbox:{row.id}"
        if (sealed := await self._table.ensure_key(row.id, ring.seal(os.urandom(KEY_BYTES), purpose))) is None:
            raise SandboxNotFound(row.id)
        return ring.open(sealed, purpose)

    async def clean_up(self, namespace: str) -> None:
        """Record lost runs, delete expired sandboxes, warn about those that expire soon, and delete old rows."""
        rows, now = await self.list_all(namespace), dt.datetime.now(dt.UTC)
        workers = await self.list_workers(namespace)
        ended = sorted(((row.record.ended_at, row.id) for row in rows if row.record.ended_at), reverse=True)
        for number, (at, sandbox_id) in enumerate(ended):
            if number >= MAX_ENDED or (now - at).total_seconds() > ENDED_SECONDS:
                await self._table.delete(sandbox_id)
        for row in rows:
            record = row.record
            if row.is_running(workers):
                continue
            if row.session is not None:
                row.session, record.used_at = None, now
                if await self.save(row):
                    await self.add_event(row, EventType.PAUSED, record.pause)
            elif record.is_expired:
                if await self.end(
                    row, f"the sandbox expired after being paused for {format_duration(record.asked.keep)}"
                ):
                    await self.add_event(row, EventType.ENDED, record.end)
            elif record.needs_warning:
                record.is_warned = True
                if await self.save(row):
                    await self.add_event(row, EventType.EXPIRING, record.expiry)
