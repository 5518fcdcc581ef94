"""The calls that a worker makes over its link. A method's name and positional arguments are the wire format."""

from __future__ import annotations

import hashlib
import hmac
import typing
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from blixard.domain.event import SANDBOX_EVENT_TYPES, EventType, SandboxEvent
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX, new_job_id
from blixard.domain.lease import GrantedSecrets
from blixard.domain.network.host import credential_names
from blixard.domain.rules.namespaces import ALL_NAMESPACES, SharedGrants
from blixard.domain.spec import get_secret_names
from blixard.domain.worker import RunStart
from blixard.errors import BlobNotFound, Forbidden, InvalidRequest, LeaseLost, NotFound, SandboxNotFound
from blixard.sandboxes.agent.messages import encode
from blixard.sandboxes.fleet.link import Stream
from blixard.sandboxes.fleet.placement import LOCAL, SandboxOffer
from blixard.sandboxes.fleet.rows import Checkpoint, KeptCopy, SandboxRow, SandboxRows
from blixard.sandboxes.fleet.run_jobs import HIDDEN_SPEC, lease_queued_job
from blixard.sandboxes.host_calls import HostReply
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.request import to_job_spec
lazy from blixard.core.services.control_plane import ControlPlane

F = TypeVar("F", bound=Callable[..., Awaitable[object]])
READ_BLOB, PUT_BLOB = "read_blob", "put_blob"
"""The two calls that stream their content."""
SIGNATURES: dict[str, tuple[Any, Any]] = {}  # The types vary by call.
"""The types of each call's arguments and result."""


def remote(method: F) -> F:
    *arguments, result = typing.get_type_hints(method).values()
    SIGNATURES[method.__name__] = tuple.__class_getitem__(tuple(arguments)), result
    return method


class Copies(msgspec.Struct, frozen=True):
    """The sandboxes that a worker must upload, the copies that it must delete, and those the store does not know."""

    dirty: list[str]
    obsolete: list[str]
    unknown: list[str]
    stamps: dict[str, int] = {}
    """The stamp of each clean sandbox that the worker holds."""
    disposable: dict[str, tuple[int, int]] = {}
    """The epoch and stamp up to which each obsolete copy may be deleted."""
    missing: list[str] = []
    """The sandboxes whose latest files were reported missing, but of which the worker has some copy."""
    expired_before: float | None = None
    """The server's Unix time, or 0 while it prunes nothing. A copy expires only if both clocks say so."""


class WorkerCalls:
    """Serves one worker. It reaches only the sandboxes that it holds, and cannot change their options."""

    def __init__(
        self, plane: ControlPlane, namespace: str, session: str, node: str = "", *, directory: Path | None = None
    ) -> None:
        self.rows = SandboxRows(plane, directory)
        self._plane = plane
        self._namespace = namespace
        self._is_shared = namespace == ALL_NAMESPACES
        self._session = session
        self._node = node
        self._holder = "unregistered" if directory is None else LOCAL
        self._name: str | None = None

    async def serve(self, check_session: Callable[[], Awaitable[str]], stream: Stream) -> None:
        """``check_session`` returns the worker's name, or raises ``SessionExpired``."""
        name, arguments = msgspec.msgpack.decode(await stream.receive(), type=tuple[str, msgspec.Raw])
        self._name = await check_session()
        if name == READ_BLOB:
            digest = msgspec.msgpack.decode(arguments, type=str)
            await self._plane.blob_access.check(self._namespace, [digest])
            async for piece in self._plane.blobs.read(digest):
                await stream.send(HostReply(piece))
            reply = b""
        elif name == PUT_BLOB:
            namespace = self._check_namespace(msgspec.msgpack.decode(arguments, type=str))
            reply = (await self._plane.uploads.put(namespace, _read_all(stream), is_input=False)).encode()
        elif name in SIGNATURES:
            reply = encode(await getattr(self, name)(*msgspec.msgpack.decode(arguments, type=SIGNATURES[name][0])))
        else:
            raise NotFound(f"the server does not support the call {name!r}", hint="upgrade the server")
        await stream.send(HostReply(reply))

    def _serves(self, namespace: str) -> bool:
        return self._namespace in (ALL_NAMESPACES, namespace)

    def _check_namespace(self, namespace: str) -> str:
        if not self._serves(namespace):
            raise Forbidden("the worker does not serve that namespace")
        return namespace

    async def _get_held(self, sandbox_id: str, run: int | None = None) -> SandboxRow:
        row = await self.rows.get(sandbox_id)
        if not self._serves(row.record.namespace):
            raise SandboxNotFound(sandbox_id)
        row.check_exists()
        if row.source is not None and not row.run:
            row.holder = (await self._get_held(row.source)).holder
        if row.holder != self._holder or run not in (None, row.run):
            raise LeaseLost("the sandbox has moved to another worker or run")
        return row

    @remote
    async def register(self, secret: bytes, offer: SandboxOffer) -> str:
        """Identify the worker's directory by a secret, so that no other worker can pose as its holder.

        Returns the store's ID.
        """
        self._holder = hashlib.sha256(secret).hexdigest()[:32]
        encoded = msgspec.json.encode(offer).decode()
        await self._plane.sandbox_rows.put_worker(self._holder, self._session, self._node, encoded)
        return self._plane.identity.id

    @remote
    async def compare_copies(self, epochs: dict[str, int]) -> Copies:
        rows = [
            row for row in await self.rows.list_held(self._holder, list(epochs)) if self._serves(row.record.namespace)
        ]
        held = {row.id for row in rows if row.holder == self._holder}
        # After a backup was restored, a copy can be newer than its row. It is then kept like an unknown one.
        obsolete = {
            row.id
            for row in rows
            if row.id not in held and (row.record.ended_at or 0 < epochs[row.id] < row.record.epoch)
        }
        # A local sandbox is always dirty, but its holder reports only what the row may have missed.
        now = self.rows.now()
        current = {row.id for row in rows if row.is_local and row.id in epochs and not (row.session or row.is_due(now))}
        dirty = [
            row.id for row in rows if row.id in held and row.id not in current and row.is_dirty and not row.is_missing
        ]
        stamps = {row.id: row.stamp for row in rows if row.id in held and not row.is_dirty}
        disposable = {row.id: row.get_disposable(self._holder) for row in rows if row.id in obsolete}
        missing = [row.id for row in rows if row.id in held and row.id in epochs and row.is_missing]
        if await self._plane.hold.is_held():  # The worker would delete obsolete and unknown copies.
            return Copies(dirty, [], [], stamps, {}, missing, expired_before=0)
        unknown = list(epochs.keys() - held - obsolete)
        expired_before = now.timestamp() if await self._plane.pruning_gate.is_open() else 0
        return Copies(dirty, list(obsolete), unknown, stamps, disposable, missing, expired_before)

    @remote
    async def mark_dirty(self, sandbox_id: str, epoch: int) -> None:
        """Record that the working copy is newer than the checkpoint, as it can be after the store was restored."""
        while not (row := await self._get_held(sandbox_id)).is_dirty:
            if epoch != row.record.epoch:
                raise LeaseLost("the working copy is obsolete")
            row.mark_dirty(self.rows.now())
            await self.rows.save(row)

    @remote
    async def report_kept(self, sandbox_id: str, until: int) -> None:
        """Record that this worker has files that the store lacks. It need not be the holder, so this only alerts."""
        row = await self.rows.get(sandbox_id)
        if not self._serves(row.record.namespace) or row.is_local:
            raise SandboxNotFound(sandbox_id)
        kept = KeptCopy(self._name or "", until)
        await self.rows.update(sandbox_id, lambda row: row.record_kept(kept))

    @remote
    async def get_row(self, sandbox_id: str) -> SandboxRow:
        """Return the row, with ``is_trusted`` set if this worker may use the whole checkpoint."""
        row = await self._get_held(sandbox_id)
        if row.checkpoint is not None and not self._is_shared:
            row.checkpoint = msgspec.structs.replace(row.checkpoint, is_trusted=True)
        return row

    @remote
    async def begin_run(self, sandbox_id: str, epoch: int) -> SandboxRow:
        """Mark the sandbox as dirty and record its job. ``epoch`` is that of the copy, or 0 for a new one."""
        await self._plane.hold.refuse("no sandbox can run")
        while True:
            row = await self._get_held(sandbox_id)
            record = row.record
            if epoch != record.epoch and (epoch or row.checkpoint is not None):
                raise LeaseLost("the working copy is obsolete")
            ending = self.rows.release_job(row, is_lost=row.session != self._session)
            spec = None if record.is_queued else HIDDEN_SPEC
            start = RunStart(new_job_id(), self._session, spec, self._plane.clock.now())
            row.begin_run(self._name, self._session, start.job, self.rows.now())
            quota = await self._plane.limits.get_quota(record.namespace)
            if await self.rows.save(row, quota=None if quota is None else quota.sandboxes, then=[*ending, start]):
                return row

    @remote
    async def wait_for_lease(self, sandbox_id: str) -> None:
        """Submit the job of a queued run, and wait until this session holds it. Raise ``Unavailable`` on timeout."""
        row = await self._get_held(sandbox_id)
        if row.session != self._session:
            raise LeaseLost("the run has ended")
        await lease_queued_job(self._plane, row, lambda: self._get_held(sandbox_id, row.run))

    @remote
    async def list_revoked(self) -> dict[str, bool]:
        """Return the jobs whose sandboxes must pause, and whether each was cancelled rather than lost."""
        return await self._plane.sandbox_rows.list_revoked(self._holder, self._session)

    @remote
    async def list_strict(self, namespaces: dict[str, str]) -> list[str]:
        """Return the jobs whose sandboxes may not outlive their leases. ``namespaces`` maps jobs to namespaces."""
        strict = {ref.job_id for ref in await self._plane.leases.list_strict(self._session, last=-1)}
        for job, namespace in namespaces.items():
            quota = await self._plane.limits.get_quota(self._check_namespace(namespace))
            if quota is not None and quota.sandboxes is not None:
                strict.add(job)
        return sorted(strict)

    @remote
    async def end_run(self, sandbox_id: str, run: int, copy: SandboxRecord | None) -> None:
        """Record that the run has stopped. ``copy`` is None if the working copy is gone."""
        while True:
            row = await self._get_held(sandbox_id, run)
            was_running = row.session is not None
            ending = self.rows.release_job(row, is_lost=row.session != self._session)
            row.end_run(copy, self.rows.now())
            if await self.rows.save(row, then=ending):
                break
        if was_running and (copy is None or copy.is_awake):
            await self.rows.add_event(row, EventType.PAUSED, row.lost_reason)

    @remote
    async def commit(self, sandbox_id: str, run: int, checkpoint: Checkpoint, chunks: list[str]) -> None:
        """Replace the checkpoint and mark the sandbox as clean, in one write."""
        while (row := await self._get_held(sandbox_id, run)).is_dirty:
            if not await self._plane.sandbox_rows.has_chunks(row.record.namespace, sandbox_id, chunks):
                raise InvalidRequest("the checkpoint refers to chunks that were not uploaded")
            row.commit(msgspec.structs.replace(checkpoint, is_trusted=self._is_shared), self.rows.now())
            if await self.rows.save(row, chunks=chunks):
                return

    @remote
    async def get_key(self, sandbox_id: str) -> bytes | None:
        return await self.rows.get_key(await self._get_held(sandbox_id))

    @remote
    async def put_chunk(self, sandbox_id: str, content: bytes) -> str:
        return await self.rows.put_chunk((await self._get_held(sandbox_id)).id, content)

    @remote
    async def get_chunk(self, sandbox_id: str, digest: str) -> bytes:
        row = await self._get_held(sandbox_id)
        if not await self._plane.sandbox_rows.has_chunks(row.record.namespace, sandbox_id, [digest]):
            raise BlobNotFound(digest)
        return await self._plane.blobs.get(digest)

    @remote
    async def put_events(self, events: list[SandboxEvent]) -> None:
        valid = (
            event for event in events if event.type in SANDBOX_EVENT_TYPES and event.id.startswith(SANDBOX_ID_PREFIX)
        )
        await self._plane.events.add([event for event in valid if self._serves(event.namespace)])

    @remote
    async def open_secrets(self, namespace: str, names: list[str], hosts: list[str]) -> GrantedSecrets:
        for row in await self.rows.list_held(self._holder):
            if row.record.namespace == namespace and (row.is_local or row.session == self._session):
                spec = to_job_spec(row.record.asked)
                if set(names) <= set(get_secret_names(spec)) and set(hosts) <= set(spec.grants.hosts):
                    return await self._grant(namespace, names, hosts)
        raise Forbidden("no sandbox that runs on this worker has these secrets")

    async def _grant(self, namespace: str, names: list[str], hosts: list[str]) -> GrantedSecrets:
        await self._plane.secrets.check_exist(namespace, names, hosts)
        granted = await self._plane.secrets.grant(namespace, (*names, *credential_names(hosts)))
        for name, problem in granted.problems.items():
            raise InvalidRequest(f"cannot decrypt the secret {name!r}: {problem}", field="secrets")
        return granted

    @remote
    async def put_snapshot_chunk(self, namespace: str, content: bytes) -> str:
        return await self._plane.blob_access.put(self._check_namespace(namespace), content)

    @remote
    async def get_snapshot_chunk(self, namespace: str, digest: str) -> bytes:
        """Read with the namespace's permissions, because a client may have written the manifest."""
        await self._plane.blob_access.check(self._check_namespace(namespace), [digest])
        return await self._plane.blobs.get(digest)

    @remote
    async def sign(self, namespace: str, manifest: list[str]) -> str:
        return self._sign(namespace, manifest, is_shared=self._is_shared)

    @remote
    async def verify(self, namespace: str, manifest: list[str], signature: str) -> bool:
        """Return whether a shared worker signed the manifest or, for a namespace's own worker, any worker did."""
        valid = (self._sign(namespace, manifest, is_shared=is_shared) for is_shared in (True, self._is_shared))
        return any(hmac.compare_digest(each.encode(), signature.encode()) for each in valid)

    def _sign(self, namespace: str, manifest: list[str], *, is_shared: bool) -> str:
        return self._plane.secrets.sign(self._check_namespace(namespace), f"{is_shared} {' '.join(manifest)}")

    @remote
    async def get_created_at(self, namespace: str) -> int:
        return await self._plane.shared_hosts.get_created_at(self._check_namespace(namespace))

    @remote
    async def get_allowed(self, namespace: str) -> SharedGrants | None:
        return await self._plane.shared_hosts.get_allowed(self._check_namespace(namespace))


async def _read_all(stream: Stream) -> AsyncIterator[bytes]:
    while piece := await stream.read():
        yield piece
