"""Serves the calls to sandboxes on workers: places each sandbox, and forwards its calls to the holder."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from blixard.domain.event import EventType
from blixard.errors import (
    BlixardError,
    Conflict,
    LeaseLost,
    NotFound,
    QuotaExceeded,
    SandboxNotFound,
    SessionExpired,
    Unavailable,
    WorkerError,
)
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.protocol import boxes, cells
from blixard.protocol.boxes import CreateSandboxRequest, SandboxView
from blixard.protocol.images import NamedImage, PutImageRequest
from blixard.sandboxes.fleet.link import Link, Stream
from blixard.sandboxes.fleet.node_links import NodeLinks
from blixard.sandboxes.fleet.placement import FleetWorker, choose_worker, no_worker_error
from blixard.sandboxes.fleet.rows import SandboxRow, SandboxRows
from blixard.sandboxes.host_calls import EVICT, FORGET_ALL, HostCall, PortCall
from blixard.sandboxes.messages import encode
from blixard.sandboxes.records import SandboxRecord, not_listening_error, read_only_error

if TYPE_CHECKING:
    from blixard.core.services.control_plane import ControlPlane

VIEW_SECONDS = 3.0
"""How long a listing waits for a worker."""
NOTIFY_SECONDS = 20.0
FLUSH_SECONDS = 2.0
"""How long a port connection may still deliver data after its user has closed it."""
MARGIN_SECONDS = 10.0
"""A call waits this much longer than a lease for its worker to return or be declared lost."""
_ABOUT_PROGRAMS = frozenset(
    route.name
    for route in (
        *(boxes.PROGRAM, boxes.SIGNAL_PROGRAM, boxes.WRITE_INPUT, boxes.RESIZE_TERMINAL),
        *(cells.CONTEXTS, cells.END_CONTEXT),
    )
)
"""Routes that resume a sandbox only if its programs were saved with its memory."""
_NEVER_WAKE = frozenset(route.name for route in (boxes.PROGRAMS, boxes.PAUSE_SANDBOX, boxes.EXTEND_SANDBOX))
_WHILE_OFFLINE: dict[str, object] = {boxes.PROGRAMS.name: [], cells.CONTEXTS.name: [], cells.END_CONTEXT.name: None}


class _NoHolder(Exception):
    """The sandbox's worker is offline, and the call does not resume it elsewhere."""


class Fleet:
    def __init__(self, plane: ControlPlane, data_dir: Path, lease_seconds: float) -> None:
        self.rows = SandboxRows(plane)
        self.links = NodeLinks(plane, data_dir)
        self._plane = plane
        self._lease_seconds = lease_seconds
        self._placed: dict[object, tuple[str, str]] = {}
        """The session and sandbox of each call in progress, which count as load before the worker begins the run."""

    # -- views -------------------------------------------------------------------------------------------------------

    async def list_views(self, namespace: str) -> list[SandboxView]:
        rows, workers = await self.rows.list_all(namespace), await self.rows.list_workers(namespace)
        sessions = {row.session for row in rows}
        replies = await asyncio.gather(
            *(
                self._notify(w, boxes.SANDBOXES.name, namespace, seconds=VIEW_SECONDS)
                for w in workers
                if w.session in sessions
            )
        )
        live = {
            (worker.session, view.id): view
            for worker, reply in zip((w for w in workers if w.session in sessions), replies, strict=True)
            for view in (msgspec.msgpack.decode(reply, type=list[SandboxView]) if reply else ())
        }
        return [row.view(workers, live.get((row.session or "", row.id))) for row in rows]

    async def _view(self, sandbox_id: str, live: bytes | None = None) -> SandboxView:
        row = await self.rows.get(sandbox_id)
        workers = await self.rows.list_workers(namespace := row.record.namespace)
        if live is None and row.is_running(workers):
            live = await self._notify(
                row.find_holder(workers), boxes.SANDBOX.name, namespace, row.id, seconds=VIEW_SECONDS
            )
        return row.view(workers, msgspec.msgpack.decode(live, type=SandboxView) if live else None)

    # -- calls -------------------------------------------------------------------------------------------------------

    async def create(self, call: HostCall, request: CreateSandboxRequest, source: SandboxRow | None) -> SandboxView:
        """Create a sandbox, or a fork of ``source``, leaving nothing behind if that fails. Idempotent."""
        await self._plane.quotas.check_storage(call.namespace)
        now, asked = dt.datetime.now(dt.UTC), msgspec.structs.replace(request, files={})
        record = SandboxRecord(namespace=call.namespace, asked=asked, created_at=now, used_at=now)
        row = SandboxRow(record=record, source=None if source is None else source.id)
        if not await self.rows.add(row):
            try:
                row = await self.rows.get(request.id)
            except SandboxNotFound:
                raise Conflict(f"sandbox {request.name!r} already exists", hint="choose another name") from None
            if row.record.namespace != call.namespace:
                raise Conflict(f"sandbox {request.id} already exists", hint="use a new id")
            if row.checkpoint is not None or row.record.ended_at is not None:
                return await self._view(row.id)
        has_run = bool(row.run)
        try:
            reply = await self._forward(source or row, call)
        except BlixardError:
            if not has_run:
                await self._plane.sandbox_rows.delete(row.id)
            raise
        return await self._view(row.id, reply)

    async def call(
        self, row: SandboxRow, call: HostCall, body: object, query: object, reply_type: Any
    ) -> Any:  # Types vary by route.
        """Serve a route of an existing sandbox."""
        if call.route == boxes.DELETE_SANDBOX.name:
            await self._end(row.id)
        if call.route in (boxes.DELETE_SANDBOX.name, boxes.SANDBOX.name):
            return await self._view(row.id)
        if row.record.ended_at is not None and _WHILE_OFFLINE.get(call.route) == []:
            return []
        if isinstance(body, boxes.ExtendSandboxRequest):
            allowed = await self._plane.shared_hosts.get_allowed(call.namespace) if body.drop_revoked else None
            row = await self.rows.update(row.id, lambda row: row.record.extend(body, allowed))
        if isinstance(query, boxes.ResumeQuery) and query.rollback:
            await self._roll_back(row.id)
        if isinstance(query, boxes.PauseQuery) and not query.keep_memory and row.record.compatibility:
            # Only the end of a run replaces the checkpoint that has the memory.
            await self._forward(row, msgspec.structs.replace(call, route=boxes.RESUME_SANDBOX.name, query=encode({})))
        is_repeatable = call.route not in (boxes.SIGNAL_PROGRAM.name, boxes.REMOVE_SANDBOX_FILE.name) and not (
            isinstance(body, boxes.GiveInputRequest) and body.at is None
        )
        try:
            reply = await self._forward(row, call, is_repeatable=is_repeatable)
        except _NoHolder:
            return await self._call_offline(await self.rows.get(row.id), call)
        if reply_type is SandboxView:
            return await self._view(row.id, reply)
        if isinstance(body, boxes.SnapshotSandboxRequest):
            image = msgspec.msgpack.decode(reply, type=NamedImage).image
            return await self._plane.images.put(call.namespace, body.image, PutImageRequest.of(image), sandbox=row.id)
        return msgspec.msgpack.decode(reply, type=reply_type)

    async def _call_offline(self, row: SandboxRow, call: HostCall) -> object:
        if call.route in _WHILE_OFFLINE:
            return _WHILE_OFFLINE[call.route]
        if row.is_dirty and call.route != boxes.EXTEND_SANDBOX.name:
            raise row.stranded_error()
        if call.route in _NEVER_WAKE:
            return await self._view(row.id)
        if call.route in _ABOUT_PROGRAMS:
            raise NotFound("the sandbox has no programs; they are stopped when it pauses", hint="start a program first")
        raise read_only_error()

    @contextlib.asynccontextmanager
    async def connect_port(self, row: SandboxRow, port: int) -> AsyncIterator[socket.socket]:
        try:
            stream, _ = await self._open(row, PortCall(row.record.namespace, row.id, port, ""), is_repeatable=True)
        except _NoHolder:
            raise not_listening_error() from None
        near, far = socket.socketpair()
        near.setblocking(False)
        far.setblocking(False)
        relaying = self.links.tasks.start(stream.relay(far))
        relaying.add_done_callback(lambda _: stream.close())
        relaying.add_done_callback(lambda _: far.close())
        try:
            yield near
        finally:
            near.close()
            asyncio.get_running_loop().call_later(FLUSH_SECONDS, relaying.cancel)

    async def _end(self, sandbox_id: str) -> None:
        while (row := await self.rows.get(sandbox_id)).record.ended_at is None:
            holder = row.find_holder(await self.rows.list_workers(row.record.namespace))
            if await self.rows.end(row, "on request"):
                await self._notify(holder, boxes.DELETE_SANDBOX.name, row.record.namespace, row.id)
                await self.rows.add_event(row, EventType.ENDED, row.record.end)

    async def delete_all(self, namespace: str) -> None:
        for row in await self.rows.list_all(namespace):
            await self._plane.sandbox_rows.delete(row.id)
        workers = await self.rows.list_workers(namespace)
        await asyncio.gather(*(self._notify(worker, FORGET_ALL.name, namespace) for worker in workers))

    async def _roll_back(self, sandbox_id: str) -> None:
        """Give up the working copy, but only if it is missing or its worker is lost."""
        backoff, deadline = Backoff(self._plane.clock), time.monotonic() + self._lease_seconds + MARGIN_SECONDS
        while (row := await self.rows.get(sandbox_id)).is_pinned and time.monotonic() < deadline:
            holder = row.find_holder(await self.rows.list_workers(row.record.namespace))
            if holder is None or row.is_missing:
                row.move("")
                row.record.pause = "the sandbox was rolled back to its last checkpoint"
                if await self.rows.save(row):
                    await self.rows.add_event(row, EventType.PAUSED, row.record.pause)
            elif await self._notify(holder, boxes.SANDBOX.name, row.record.namespace, row.id, seconds=VIEW_SECONDS):
                return
            else:
                await backoff.pause()

    # -- forwarding --------------------------------------------------------------------------------------------------

    async def _notify(
        self,
        worker: FleetWorker | None,
        route: str,
        namespace: str,
        sandbox: str = "",
        *,
        seconds: float = NOTIFY_SECONDS,
    ) -> bytes | None:
        """Try a call once, and return its reply if it succeeds."""
        call = HostCall(route, namespace, {"sandbox": sandbox} if sandbox else {}, encode(None), encode({}), "")
        with contextlib.suppress(BlixardError, OSError):
            async with asyncio.timeout(seconds):
                if worker is not None and (link := await self.links.reach(worker)) is not None:
                    stream, reply = await _exchange(link, call)
                    stream.close()
                    return reply
        return None

    async def _forward(self, row: SandboxRow, call: HostCall, *, is_repeatable: bool = True) -> bytes:
        while True:
            try:
                stream, reply = await self._open(row, call, is_repeatable=is_repeatable)
            except QuotaExceeded:
                if not await self._evict(call.namespace):
                    raise
            else:
                stream.close()
                return reply

    async def _evict(self, namespace: str) -> bool:
        """Pause one idle sandbox of the namespace, and return whether there was one."""
        for worker in await self.rows.list_workers(namespace):
            if worker.running and await self._notify(worker, EVICT, namespace) == encode(True):
                return True
        return False

    async def _open(self, row: SandboxRow, call: HostCall | PortCall, *, is_repeatable: bool) -> tuple[Stream, bytes]:
        """Deliver a call, waiting for a worker that is redialing or handing the sandbox over.

        A call whose reply was lost is repeated only within the same session, which recognizes it by its id.
        """
        session, failed, sent_to, sent_run = row.session or "", set[str](), "", 0
        link, backoff, deadline, key = self.links.find(session), Backoff(self._plane.clock), 0.0, object()
        while True:
            try:
                if link is None:
                    row, worker = await self._place(row.id, call, failed, key)
                    session, link = worker.session, await self.links.reach(worker)
                # A call cannot have had an effect unless it made the sandbox dirty or began a run.
                if sent_to and row.run != sent_run and (sent_to != session or not is_repeatable):
                    raise _interrupted_error(row, call, is_repeatable=is_repeatable)
                if link is not None:
                    return await _exchange(link, call)
                problem = "it is not connected"
            except (LeaseLost, SessionExpired) as error:
                problem = error.message
            except ConnectionResetError:
                if not sent_to:
                    sent_to, sent_run = session, -1 if row.is_dirty else row.run
                problem = "its connection was lost"
            finally:
                self._placed.pop(key, None)
            deadline = deadline or time.monotonic() + self._lease_seconds + MARGIN_SECONDS
            if time.monotonic() > deadline:
                raise Unavailable(f"the sandbox's worker cannot serve the call: {problem}", hint="try again")
            failed.add(session)
            link = None
            await backoff.pause()

    async def _place(
        self, sandbox_id: str, call: HostCall | PortCall, failed: set[str], key: object
    ) -> tuple[SandboxRow, FleetWorker]:
        """Return the current row and its holder, first moving a clean sandbox to the best worker."""
        backoff, deadline = Backoff(self._plane.clock), time.monotonic() + min(self._lease_seconds, MARGIN_SECONDS)
        while True:
            row = await self.rows.get(sandbox_id)
            row.check_exists()
            workers, wakes = await self.rows.list_workers(row.record.namespace), _wakes(row.record, call)
            if not wakes or row.is_pinned:
                if (holder := row.find_holder(workers)) is None:
                    raise row.stranded_error() if wakes else _NoHolder
                return row, holder
            for worker in workers:
                worker.running.update(other for session, other in self._placed.values() if session == worker.session)
            if (best := choose_worker(row.record, row.holder, workers, failed)) is None:
                if workers or time.monotonic() > deadline:  # After a restart, the workers need a moment to dial.
                    raise no_worker_error(row.record.asked, workers)
                await backoff.pause()
                continue
            self._placed[key] = best.session, row.id
            if best.holder == row.holder:
                return row, best
            row.move(best.holder)
            if await self.rows.save(row):
                return row, best


async def _exchange(link: Link, call: HostCall | PortCall) -> tuple[Stream, bytes]:
    stream = link.open()
    try:
        await stream.send(call)
        return stream, await stream.receive_reply()
    except BaseException:
        stream.close()
        raise


def _wakes(record: SandboxRecord, call: HostCall | PortCall) -> bool:
    if isinstance(call, PortCall):
        return record.asked.auto_resume
    has_memory = bool(record.compatibility)
    return call.may_wake and call.route not in _NEVER_WAKE and (has_memory or call.route not in _ABOUT_PROGRAMS)


def _interrupted_error(row: SandboxRow, call: HostCall | PortCall, *, is_repeatable: bool) -> BlixardError:
    # After ``Unavailable``, a client of a cluster sends the call to the next node, which would run the code again.
    runs_code = isinstance(call, HostCall) and call.route in (boxes.START_PROGRAM.name, cells.RUN_CELL.name)
    kind = WorkerError if runs_code or not is_repeatable else Unavailable
    return kind(
        f"the connection to worker {row.worker} was lost during this call, which may have taken effect",
        hint="check its effect, and try again",
    )
