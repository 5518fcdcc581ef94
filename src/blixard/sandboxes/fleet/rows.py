"""The store's rows for sandboxes. Every update is conditional on the version that was read."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.domain.clock import EPOCH, to_microseconds
from blixard.domain.event import EventType, SandboxEvent
from blixard.domain.rules.limits import MAX_SANDBOXES
from blixard.domain.text.quantities import format_duration
from blixard.domain.worker import RunEnd, RunStart
from blixard.errors import ConfigError, Conflict, LimitExceeded, SandboxNotFound, StoreFull, Unavailable
from blixard.protocol.boxes import WARNING_SECONDS, CreateSandboxRequest, SandboxState, SandboxView
from blixard.sandboxes.fleet.placement import LOCAL, FleetWorker, has_path_grants
from blixard.sandboxes.records import (
    ENDED_SECONDS,
    KILLED,
    MAX_ENDED,
    MIN_UNSAVED_SECONDS,
    SandboxRecord,
    format_expiry,
    quota_error,
    sandbox_ended_error,
)
from blixard.system.filesystem import translate_os_errors
from blixard.system.locks import is_free
lazy from blixard.core.services.control_plane import ControlPlane
lazy from blixard.core.services.guards.keys import REMEDY

KEY_BYTES = 64
"""Half encrypts the chunks, and half derives their nonces."""
WORKER_LOST = "the sandbox's worker was lost"
MAX_RETIRED = 16
"""How many former holders a row remembers. An earlier one keeps its copy until that expires."""
ANY_STAMP = 2**62
USE_INTERVAL = dt.timedelta(minutes=1)
"""How often refused calls are recorded as use."""
_MICROSECOND = dt.timedelta(microseconds=1)


def from_stamp(stamp: int) -> dt.datetime:
    return EPOCH + stamp * _MICROSECOND


class Checkpoint(msgspec.Struct, frozen=True):
    manifest: list[str]
    at: Annotated[dt.datetime, msgspec.Meta(tz=True)]
    is_encrypted: bool
    is_trusted: bool = False
    """Whether a shared worker wrote it. Only a node sets this."""


class KeptCopy(msgspec.Struct, frozen=True):
    """Files that a worker has and the store lacks. ``until`` is when they expire, in microseconds."""

    worker: str
    until: int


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
    job: str | None = None
    """The job of the current run, whose lease ``session`` holds or waits for."""
    is_dirty: bool = False
    """Whether the working copy may be newer than the checkpoint."""
    is_missing: bool = False
    """Whether the holder has reported that the working copy is gone."""
    checkpoint: Checkpoint | None = None
    source: str | None = None
    """For a fork, the sandbox whose holder creates it."""
    retired: dict[str, tuple[int, int]] = {}
    """For each former holder, the epoch and stamp of the newest copy that it may delete."""
    kept: KeptCopy | None = None
    backup: Checkpoint | None = None
    """A local sandbox's files in a backup, and in a restored store until its holder has unpacked them."""

    @classmethod
    def new(cls, namespace: str, request: CreateSandboxRequest, holder: str = "") -> SandboxRow:
        return cls(record=SandboxRecord.new(namespace, request), holder=holder)

    @property
    def is_local(self) -> bool:
        return self.holder == LOCAL and self.checkpoint is None

    @property
    def may_be_local(self) -> bool:
        """Whether it has never left the server's host. It could not move again after returning there."""
        return self.worker is None and self.checkpoint is None

    @property
    def stamp(self) -> int:
        """The stamp of a working copy that equals the checkpoint."""
        return 0 if self.checkpoint is None else to_microseconds(self.checkpoint.at)

    @property
    def keep(self) -> float:
        """How long the sandbox is kept after its last use. A worker with its only copy gets time to return."""
        if self.is_dirty and not self.is_local:
            return max(self.record.asked.keep, MIN_UNSAVED_SECONDS)
        return self.record.asked.keep

    @property
    def expires_at(self) -> dt.datetime:
        return self.record.expires_at + dt.timedelta(seconds=self.keep - self.record.asked.keep)

    def is_expired(self, now: dt.datetime) -> bool:
        return self.record.ended_at is None and self.expires_at < now

    def needs_warning(self, now: dt.datetime) -> bool:
        """Return whether an expiry warning is due: one day ahead, for sandboxes that are kept for longer than a day."""
        left = (self.expires_at - now).total_seconds()
        return self.record.ended_at is None and not self.record.is_warned and left < WARNING_SECONDS < self.keep

    def is_due(self, now: dt.datetime) -> bool:
        return self.is_expired(now) or self.needs_warning(now)

    def get_disposable(self, holder: str) -> tuple[int, int]:
        """Return the epoch and stamp of the newest obsolete copy that ``holder`` may delete."""
        if not self.retired:  # It was deleted on request, or a node of release 0.4 wrote the row.
            return ANY_STAMP, ANY_STAMP
        return self.retired.get(holder, (0, 0))

    @property
    def lost_reason(self) -> str:
        return KILLED if self.is_local else WORKER_LOST

    @property
    def id(self) -> str:
        return self.record.id

    @property
    def is_pinned(self) -> bool:
        """Whether only the holder has what the sandbox needs."""
        needs_paths = bool(self.holder and self.run and has_path_grants(self.record.asked))
        return self.is_dirty or self.is_local or needs_paths

    @property
    def place(self) -> str:
        return "the sandbox host" if self.is_local else f"worker {self.worker}"

    def check_exists(self) -> None:
        if self.record.ended_at is not None:
            raise sandbox_ended_error(self.record)

    # -- transitions -------------------------------------------------------------------------------------------------

    def use(self, now: dt.datetime) -> None:
        """Restart the period after which the sandbox expires."""
        self.record.used_at = now
        self.record.is_warned = False

    def warn(self) -> None:
        self.record.is_warned = True

    def begin_run(self, worker: str | None, session: str, job: str, now: dt.datetime) -> None:
        self.worker = worker
        self.session = session
        self.job = job
        self.run += 1
        self.record.timed_out = False
        self.record.pause = self.lost_reason  # It stays if the holder never reports the end.
        self.mark_dirty(now)

    def mark_dirty(self, now: dt.datetime) -> None:
        """Tie the sandbox to its holder until the next commit."""
        self.is_dirty = True
        self.is_missing = False
        self.use(now)

    def end_run(self, copy: SandboxRecord | None, now: dt.datetime) -> None:
        """Apply the holder's report. ``copy`` is None if the working copy is gone."""
        record = self.record
        if self.session is not None or copy is None:
            self.use(now)
        elif self.is_local:  # It may have run while the disk was full.
            record.used_at = max(record.used_at, copy.used_at)
        self.session = None
        self.is_missing = copy is None
        if copy is not None:
            record.contexts = copy.contexts
            record.compatibility = copy.compatibility
            record.timed_out = copy.timed_out
            record.tmp_loss = copy.tmp_loss
            record.pause = self.lost_reason if copy.is_awake else copy.pause

    def lose_run(self, now: dt.datetime) -> None:
        """Record that the worker's session has ended without a report."""
        self.session = None
        self.use(now)

    def commit(self, checkpoint: Checkpoint, now: dt.datetime) -> None:
        self.checkpoint = checkpoint
        self.is_dirty = False
        self.use(now)

    def keep_backup(self, files: Checkpoint) -> None:
        """Make this the row of a backup, in which the sandbox is paused and has no working copy."""
        if self.session is not None:
            self.record.pause = "the server was restored from a backup"
        self.backup = files
        self.session = None
        self.is_dirty = False
        self.is_missing = False

    def move(self, holder: str, now: dt.datetime, *, drops_changes: bool = False) -> None:
        """Make all working copies obsolete. The holder keeps one with unsaved changes, unless ``drops_changes``."""
        if self.holder and self.run:
            others = [pair for pair in self.retired.items() if pair[0] != self.holder]
            self.retired = dict(others[1 - MAX_RETIRED :])
            self.retired[self.holder] = self.record.epoch, ANY_STAMP if drops_changes else self.stamp
        self.holder = holder
        self.session = None
        self.is_dirty = False
        self.is_missing = False
        # A counter would repeat after a restore, and make an old copy look current.
        self.record.epoch = max(self.record.epoch + 1, to_microseconds(now))

    def record_kept(self, kept: KeptCopy) -> None:
        self.kept = kept

    def dismiss_kept(self) -> None:
        self.kept = None

    def roll_back(self, now: dt.datetime) -> None:
        self.move("", now, drops_changes=True)
        self.record.pause = "the sandbox was rolled back to its last checkpoint"
        self.use(now)

    def end(self, reason: str, now: dt.datetime, *, is_requested: bool) -> None:
        drops_all = is_requested or self.is_local
        self.move("", now)
        if drops_all:
            self.retired = {}
        self.checkpoint = None
        self.backup = None
        self.kept = None
        self.record.ended_at = now
        self.record.end = reason

    # -- views -------------------------------------------------------------------------------------------------------

    def find_holder(self, workers: Sequence[FleetWorker]) -> FleetWorker | None:
        return next((worker for worker in workers if worker.holder == self.holder), None)

    def is_running(self, workers: Sequence[FleetWorker]) -> bool:
        return any(worker.session == self.session for worker in workers)

    def view(self, workers: Sequence[FleetWorker], live: SandboxView | None = None) -> SandboxView:
        """Return the view. ``live`` is the one that its worker has reported."""
        view = self.record.view()
        if self.is_running(workers):
            view = live or self.record.view(reason=f"running: {self.place} is not responding")
        elif self.is_local and live is not None and live.state is not SandboxState.PAUSED:
            view = live  # It started while the disk was full.
        elif not self.run and self.record.ended_at is None:
            view = msgspec.structs.replace(view, state=SandboxState.PENDING, reason="pending: waiting for a worker")
        elif self.is_missing or (self.is_pinned and self.find_holder(workers) is None):
            error = self.stranded_error()
            reason = f"paused: {error.message}; {error.hint}"
            expires_at = self.expires_at if self.record.can_expire else None
            view = msgspec.structs.replace(view, reason=reason, is_stranded=True, expires_at=expires_at)
        if self.kept is not None:
            reason = f"{view.reason}; worker {self.kept.worker} has files that may be newer, and its log says where"
            view = msgspec.structs.replace(view, reason=reason)
        saved = None if self.checkpoint is None else self.checkpoint.at
        return msgspec.structs.replace(view, worker=self.worker, checkpoint_at=saved)

    def stranded_error(self) -> Unavailable:
        saved = "it has no checkpoint, so a rollback leaves it empty"
        if self.checkpoint is not None:
            saved = f"its last checkpoint is from {self.checkpoint.at:%Y-%m-%d %H:%M:%S} UTC"
        what = "latest files" if self.is_dirty else "granted paths"
        where = f"missing from {self.place}" if self.is_missing else f"on {self.place}, which is offline"
        remedy = f"restore boxes/{self.id}" if self.is_local else "start that worker with its data directory"
        return Unavailable(
            f"the sandbox's {what} are {where}; {saved}",
            hint=f"{remedy}, or accept the loss with "
            f"`blixard sandbox resume {self.record.asked.name or self.id} --rollback`",
        )


decode_row = msgspec.json.Decoder(SandboxRow).decode


def get_tombstone(directory: Path | None, sandbox_id: str) -> str:
    """Return the path of the empty file, which takes no disk space, that marks a local sandbox as deleted."""
    return f"{directory}/del{sandbox_id.removeprefix('box')}"


class SandboxRows:
    """``directory`` is that of the local holder, if there is one."""

    def __init__(self, plane: ControlPlane, directory: Path | None = None) -> None:
        self._plane = plane
        self._table = plane.sandbox_rows
        self._directory = directory

    def now(self) -> dt.datetime:
        return from_stamp(self._plane.clock.now())

    async def find(self, namespace: str | None, name: str, *, is_local: bool = False) -> SandboxRow | None:
        """Return the sandbox with this name, or with this id in any namespace. ``is_local`` allows a stale read."""
        body = await self._table.find(namespace, name, is_local=is_local)
        return None if body is None else await self._load(body)

    async def get(self, sandbox_id: str) -> SandboxRow:
        if (row := await self.find(None, sandbox_id)) is None:
            raise SandboxNotFound(sandbox_id)
        return row

    async def list_all(self, namespace: str) -> list[SandboxRow]:
        return [await self._load(body) for body in await self._table.list_all(namespace)]

    async def list_held(self, holder: str, others: Sequence[str] = ()) -> list[SandboxRow]:
        return [await self._load(body) for body in await self._table.list_held(holder, others)]

    async def find_unknown(self, ids: Sequence[str]) -> list[str]:
        return await self._table.find_unknown(ids) if ids else []

    async def _load(self, body: str) -> SandboxRow:
        """Decode a row, and apply a deletion that a full disk has kept out of the store."""
        row = decode_row(body)
        if self._directory is not None and row.is_local and os.access(self._get_tombstone(row), os.F_OK):
            with contextlib.suppress(StoreFull):
                if await self.end(row, "on request"):
                    await asyncio.to_thread(os.unlink, self._get_tombstone(row))
                    await self.add_event(row, EventType.ENDED, row.record.end)
        return row

    def _get_tombstone(self, row: SandboxRow) -> str:
        return get_tombstone(self._directory, row.id)

    def view(self, row: SandboxRow, workers: Sequence[FleetWorker], live: SandboxView | None) -> SandboxView:
        """Return a row's view. The local holder starts on demand, so it may not have reported missing files yet."""
        has_copy_here = self._directory is not None and row.is_local and row.is_dirty
        if has_copy_here and not os.access(f"{self._directory}/{row.id}", os.F_OK):
            row = msgspec.structs.replace(row, is_missing=True)
        return row.view(workers, live)

    async def list_workers(self, namespace: str) -> list[FleetWorker]:
        bodies = await self._table.list_workers(namespace, self._plane.clock.now())
        workers = [msgspec.json.decode(body, type=FleetWorker) for body in bodies]
        if self._directory is not None:  # The local worker starts on demand, and its lock is its lease.
            session = "" if is_free(self._directory / "host.lock") else LOCAL
            workers.append(FleetWorker(holder=LOCAL, session=session))
        return workers

    async def add(self, row: SandboxRow, max_count: int | None = None) -> bool:
        """Store a new row. Return False if its id or name is taken."""
        # A failed attempt with the same id may have left a working copy.
        row.record.epoch = row.record.epoch or self._plane.clock.now()
        return await self._table.add(row.record.namespace, row.id, msgspec.json.encode(row).decode(), max_count)

    async def create(self, row: SandboxRow) -> SandboxRow:
        """Store a new row, or return the one that an earlier attempt stored."""
        namespace, name = row.record.namespace, row.record.asked.name
        for _ in range(2):  # The listing applies pending deletions.
            if await self.add(row, MAX_SANDBOXES):
                return row
            if (known := await self.find_retried(namespace, row.id)) is not None:
                return known
            names = [each.record.asked.name for each in await self.list_all(namespace) if not each.record.ended_at]
        if name is not None and (name in names or len(names) < MAX_SANDBOXES):
            raise Conflict(
                f"sandbox {name!r} already exists",
                hint=f"use the existing sandbox, delete it (`blixard sandbox delete {name}`), or choose another name",
            )
        raise LimitExceeded(
            f"there are {len(names)} sandboxes; the limit is {MAX_SANDBOXES}",
            hint="list them with `blixard sandbox list`, and delete some with `blixard sandbox delete`",
        )

    async def find_retried(self, namespace: str, sandbox_id: str) -> SandboxRow | None:
        if (row := await self.find(None, sandbox_id)) is not None and row.record.namespace != namespace:
            raise Conflict(f"sandbox {sandbox_id} already exists", hint="use a new id")
        return row

    async def abandon(self, sandbox_id: str) -> None:
        """Remove the row of a sandbox whose working copy is gone, without an event."""
        if (row := await self.find(None, sandbox_id)) is None:
            return
        try:
            await self._table.delete(sandbox_id, self.release_job(row))
        except StoreFull:
            await self._bury(row)
            raise

    async def _bury(self, row: SandboxRow) -> None:
        if self._directory is not None and row.is_local:
            with translate_os_errors(self._directory, "the sandboxes"):
                await asyncio.to_thread(Path(self._get_tombstone(row)).touch)

    def release_job(self, row: SandboxRow, *, is_lost: bool = False) -> list[RunEnd]:
        """Remove the job from a row, and return what ends it when the row is saved."""
        job, row.job = row.job, None
        namespace, now = row.record.namespace if row.record.is_queued else None, self._plane.clock.now()
        return [] if job is None else [RunEnd(job, namespace, is_lost, now)]

    async def save(
        self,
        row: SandboxRow,
        *,
        quota: int | None = None,
        chunks: list[str] | None = None,
        then: Sequence[RunStart | RunEnd] = (),
    ) -> bool:
        """Store a row unless it has changed since it was read. With ``chunks``, release all its other chunks."""
        if row.session is None and row.record.ended_at is None:
            then = [*then, *self.release_job(row, is_lost=True)]
        if row.is_dirty and row.backup is not None:  # The working copy has replaced it.
            row.backup = None
            chunks = chunks or []
        namespace, row.version = row.record.namespace, row.version + 1
        body = msgspec.json.encode(row).decode()
        if await self._table.update(namespace, row.id, row.version - 1, body, quota=quota, chunks=chunks, then=then):
            return True
        if quota is not None and (used := await self._table.count_running(namespace, row.id)) >= quota:
            raise quota_error(namespace, used, quota)
        return False

    async def update(self, sandbox_id: str, change: Callable[[SandboxRow], object]) -> SandboxRow:
        """Apply ``change`` to the current row of an existing sandbox."""
        while True:
            row = await self.get(sandbox_id)
            row.check_exists()
            change(row)
            if await self.save(row):
                return row

    async def refuse(self, row: SandboxRow) -> Unavailable:
        """Return the error for a call to a stranded sandbox, and count the call as use."""
        if self.now() - row.record.used_at > min(USE_INTERVAL, dt.timedelta(seconds=row.keep / 4)):
            row.use(self.now())
            with contextlib.suppress(Unavailable):
                await self.save(row)
        return row.stranded_error()

    async def end(self, row: SandboxRow, reason: str, *, keep_job: bool = False, is_requested: bool = True) -> bool:
        row.end(reason, self.now(), is_requested=is_requested)
        return await self.save(row, chunks=[], then=() if keep_job else self.release_job(row))

    async def delete(
        self, sandbox_id: str, reason: str, discard: Callable[[SandboxRow], Awaitable[object]]
    ) -> SandboxRow:
        """End a sandbox, and have its holder ``discard`` the working copy. Idempotent."""
        while (row := await self.get(sandbox_id)).record.ended_at is None:
            before = msgspec.structs.replace(row)
            try:
                # It counts toward its limits until its programs have stopped.
                if not await self.end(row, reason, keep_job=row.record.is_queued):
                    continue
            except StoreFull:
                if self._directory is None or not before.is_local:
                    raise
                await discard(before)  # The user may be deleting the sandbox to free space.
                await self._bury(before)
            else:
                try:
                    await discard(before)
                finally:
                    await self._release_ended(row)
                with contextlib.suppress(StoreFull):
                    await self.add_event(row, EventType.ENDED, reason)
                break
        return row

    async def _release_ended(self, row: SandboxRow) -> None:
        if row.record.ended_at is not None and row.job is not None:
            with contextlib.suppress(StoreFull):  # The next cleanup tries again.
                await self.save(row, then=self.release_job(row))

    async def add_event(self, row: SandboxRow, kind: EventType, reason: str | None) -> None:
        namespace, name, now = row.record.namespace, row.record.asked.name, self._plane.clock.now()
        await self._plane.events.add(
            [SandboxEvent(namespace=namespace, id=row.id, name=name, type=kind, at=now, reason=reason)]
        )

    async def put_chunk(self, sandbox_id: str, content: bytes) -> str:
        """Store a chunk before its reference, so that an interruption leaves no reference to a missing blob."""
        digest = await self._plane.blobs.put(content)
        await self._table.add_chunk(sandbox_id, digest)
        return digest

    async def get_key(self, row: SandboxRow) -> bytes | None:
        """Return the key for the checkpoints of a sandbox that has had secrets, creating it if necessary."""
        if not row.record.may_hold_secrets:
            return None
        keys, purpose = self._plane.keys, f"sandbox:{row.id}"
        if (sealed := await self._table.find_key(row.id)) is None:
            ring = await asyncio.to_thread(keys.ring)
            if (sealed := await self._table.ensure_key(row.id, ring.seal(os.urandom(KEY_BYTES), purpose))) is None:
                raise SandboxNotFound(row.id)
        try:
            return await asyncio.to_thread(keys.open, sealed, purpose)
        except ConfigError as error:
            raise ConfigError(f"the sandbox has had secrets, and {error.message}", hint=REMEDY) from error

    async def clean_up(self, select: Callable[[SandboxRow], bool]) -> None:
        """Delete old rows. Among the selected sandboxes, record lost runs, warn before expiry, and end expired ones."""
        if not await self._plane.pruning_gate.is_open():  # The local holder calls this outside of maintenance.
            return
        for namespace in await self._table.list_namespaces():
            await self._clean_up(namespace, select)

    async def _clean_up(self, namespace: str, select: Callable[[SandboxRow], bool]) -> None:
        rows = await self.list_all(namespace)
        now = self.now()
        workers = await self.list_workers(namespace)
        for row in rows:
            await self._release_ended(row)
        ended = sorted(((row.record.ended_at, row.id) for row in rows if row.record.ended_at), reverse=True)
        for number, (at, sandbox_id) in enumerate(ended):
            if number >= MAX_ENDED or (now - at).total_seconds() > ENDED_SECONDS:
                await self.abandon(sandbox_id)
        for row in filter(select, rows):
            record = row.record
            if row.kept is not None and row.kept.until < to_microseconds(now):
                row.dismiss_kept()
                if not await self.save(row):
                    continue
            if row.is_running(workers):
                continue
            if row.session is not None:
                row.lose_run(now)
                if await self.save(row):
                    await self.add_event(row, EventType.PAUSED, record.pause)
            elif row.is_expired(now):
                reason = f"the sandbox expired after being paused for {format_duration(row.keep)}"
                if await self.end(row, reason, is_requested=False):
                    await self.add_event(row, EventType.ENDED, reason)
            elif row.needs_warning(now):
                row.warn()
                if await self.save(row):
                    await self.add_event(row, EventType.EXPIRING, format_expiry(row.expires_at))
