"""The cluster ``Database``, which replicates SQLite with Raft. See ``DESIGN.md`` in this directory."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from functools import partial
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Any, cast

import blixard_hiqlite
from blixard_hiqlite import Failure, Node, Operation
lazy from blixard_hiqlite import Settings, Status

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.hiqlite.batching import RequestBatcher
from blixard.core.storage.hiqlite.contact import POLL_SECONDS, LeaderMonitor
from blixard.core.storage.hiqlite.crash_marker import CrashMarker
from blixard.core.storage.hiqlite.disk import (
    DATABASE,
    LOG_BYTES,
    DiskSpace,
    NodeFiles,
    delete_stale_snapshots,
    measure_disk,
)
from blixard.core.storage.hiqlite.history import History, divergence_error, mark_diverged
from blixard.core.storage.hiqlite.log import LAG_SECONDS, ReplicatedLog
from blixard.core.storage.hiqlite.member_files import has_log, record_membership
from blixard.core.storage.hiqlite.membership import discover_members, remove_member, set_voters
from blixard.core.storage.hiqlite.operations import (
    RESET_HINT,
    Outcome,
    build_statement,
    build_transaction,
    transaction_name,
    translate_engine_error,
)
from blixard.core.storage.hiqlite.schema import migrate
from blixard.core.storage.hiqlite.settings import LOG_FILE_BYTES, NodeSettings, check_settings
from blixard.core.storage.hiqlite.watches import WatchRegistry
from blixard.core.storage.sqlite.migrator import load_migrations
from blixard.core.storage.sqlite.wal_erasure import READER_MILLISECONDS, repeat_erasure
from blixard.core.storage.watch import ChangeWatch
from blixard.domain.text.quantities import format_sizes
from blixard.errors import BlixardError, Conflict, InternalError, StoreFull, StoreUnavailable
from blixard.system.filesystem import check_local, make_private_directory
from blixard.system.held_files import lost_file_error

START_SECONDS = 60.0
"""How long a starting node waits to be admitted to the cluster. Receiving a snapshot extends this time."""
START_RETRY_SECONDS = 1.0
CLOSE_SECONDS = 25.0
"""Timeout for a graceful shutdown, which takes the engine up to 20 s."""
END_SECONDS = 5.0
LEFT_BEHIND_SECONDS = 3.0
"""How long the replica lacks a commit before the node counts as left behind."""
BINDING_REVISION = 4
"""The revision of ``native/hiqlite``. An earlier binding works, but does not erase deleted rows."""
_CONNECT_ERROR_PREFIX = "Connect:"
"""Prefix of the engine's error message when it cannot reach any node that could admit it."""
_PING = Statement("anything", "SELECT 1")
_log = logging.getLogger(__name__)


class HiqliteDatabase:
    """A cluster node, which provides access to the replicated data.

    Acknowledged writes are durable on a majority of nodes. The object is bound to the event loop that calls ``open``.
    Only one instance, across all processes, may use a data directory.
    """

    def __init__(self, settings: NodeSettings, *, migrations: Traversable | None = None) -> None:
        self._settings = settings
        self._migrations = files("blixard.core.storage") / "migrations" if migrations is None else migrations
        self._mark = CrashMarker(settings.data_dir)
        self._lifecycle_lock = asyncio.Lock()
        self._running: _RunningNode | None = None
        self._watches = WatchRegistry()
        self._aborted = asyncio.Event()
        self._monitor_task: asyncio.Task[None] | None = None
        self._unavailable_reason: StoreUnavailable | None = None
        """Why the node is temporarily not running although the database is open."""
        self._step_down_reason = ""
        self._has_lost_log = False

    async def open(self) -> None:
        """Start the node, wait for the cluster and apply migrations. Idempotent; the database can be reopened.

        Once open, the node leaves the cluster while its disk is full and rejoins automatically. In the meantime calls
        raise ``StoreFull`` and watches stay open.

        Raises ``StoreFull`` if disk space is short, ``ConfigError`` for invalid settings, and ``StoreUnavailable`` if
        the node cannot start, finds no quorum within ``START_SECONDS``, or the schema is too new.
        """
        async with self._lifecycle_lock:
            if self._monitor_task is None:
                check_settings(self._settings)
                if getattr(blixard_hiqlite, "REVISION", 1) < BINDING_REVISION:
                    _log.warning("the cluster store is outdated; run `blixard cluster setup`, then restart this node")
                self._running = await self._open()
                self._monitor_task = asyncio.create_task(self._monitor(), name="blixard-cluster-keeper")

    async def close(self) -> None:
        """Finish the accepted calls, then stop this node. Idempotent, and safe to call before or during ``open``."""
        await self._stop_monitor()
        async with self._lifecycle_lock:
            await self._stop_monitor()  # a concurrent open() may have started one
            running, self._running = self._running, None
            if running is not None:
                await self._close(running)
            self._watches.close()

    def abort(self) -> None:
        """Make a current or future ``close`` stop the node immediately, like ``abandon``."""
        self._aborted.set()

    async def abandon(self) -> None:
        """Stop the node immediately, as a crash would, instead of taking about ten seconds to shut down.

        Pending calls raise ``StoreUnavailable`` or ``OutcomeUnknown``; no acknowledged write is lost. The next start in
        this process rebuilds the database from the log.
        """
        await self._stop_monitor()
        async with self._lifecycle_lock:
            await self._stop_monitor()
            await self._abandon()
            self._watches.close()

    async def _abandon(self) -> None:
        running, self._running = self._running, None
        if running is not None:
            await self._watches.leave()
            await asyncio.to_thread(running.node.end, END_SECONDS)
            await running.stop()

    async def read(self, statement: Statement, params: Params | None = None) -> list[Row]:
        """Return all rows, reading from the leader unless the statement is local.

        The read sees this object's acknowledged writes, except that a local read without a leader may miss the latest.
        """
        running = self._require_serving()
        batcher = running.local_reads if statement.is_local else await running.require_leader(running.leader_reads)
        return _extract_rows(await batcher.call(build_statement(statement, params or {}), statement.name))

    async def write(self, statement: Statement, params: Params | None = None) -> list[Row]:
        """Execute one statement atomically and return its rows once it is durable on a majority of nodes.

        A cancelled write may still be applied.
        """
        running = self._require_serving()
        batcher = await running.require_leader(running.writes)
        return _extract_rows(await batcher.call(build_statement(statement, params or {}), statement.name))

    async def transaction(self, statements: Sequence[tuple[Statement, Params]]) -> list[int]:
        """Execute the statements atomically and return the number of rows that each changed, excluding triggers."""
        running = self._require_serving()
        batcher = await running.require_leader(running.writes)
        outcome = await batcher.call(build_transaction(statements), transaction_name(statements))
        return cast("list[int]", outcome)

    async def erase_wal(self) -> bool:
        if not hasattr(blixard_hiqlite, "truncate_wal"):
            raise Conflict(
                "the data is deleted, but this node's outdated store cannot erase its copies",
                hint="run `blixard cluster setup`, stop the node, and run `blixard compact`",
            )
        await self.read(_PING.local_read())  # This waits until the replica has applied the deletions.
        path = self._settings.data_dir / DATABASE
        truncate = partial(asyncio.to_thread, blixard_hiqlite.truncate_wal, path, READER_MILLISECONDS)
        try:
            return await repeat_erasure(truncate)
        except blixard_hiqlite.HiqliteError as error:
            raise StoreUnavailable(f"the write-ahead log of {path} cannot be emptied: {error}") from error

    async def is_leader(self) -> bool:
        """Return whether this node is the leader, as recently confirmed by a majority. False if it is not running."""
        if self._running is None or self._running.log.stall.is_stalled:
            return False
        try:
            return (await self._running.contact.poll()).is_leader
        except blixard_hiqlite.HiqliteError:
            return False  # the node has stopped

    def staleness(self) -> float:
        """Return the replica's maximum staleness: the time without a leader plus the time needed to detect that.

        Clients warn above a fixed staleness, so a longer heartbeat counts only once the leader is known to be lost.
        """
        detection = self._settings.leader_loss_seconds
        without_leader = self._require_running().contact.seconds_without_leader()
        return without_leader + detection if without_leader else detection / self._settings.timeout_factor

    def check_left_behind(self) -> bool:
        """Return whether the other nodes have been proceeding without this one. Call this while its disk is overdue.

        An idle cluster would never reveal that, so this also starts a write now and then.
        """
        running = self._running
        if running is None:
            return True
        seconds = LEFT_BEHIND_SECONDS * self._settings.timeout_factor
        if running.log.stall.is_stalled or running.log.lag.measure() > seconds:
            return True
        running.start_test_write(seconds)
        return False

    def check_files(self) -> None:
        if self._has_lost_log:
            raise lost_file_error(self._settings.data_dir / "logs", "deleted or replaced")
        if self._running is not None:
            self._running.files.check()

    def corruption(self) -> None:
        """Return None, since the engine does not distinguish corruption from other errors."""

    def watch(self) -> ChangeWatch:
        """Return an iterator that yields after this node applies a change; ``close`` makes it raise an error."""
        if self._monitor_task is None:  # A node that has only left the cluster keeps its watches.
            self._require_running()
        return self._watches.add()

    async def status(self) -> Status:
        """Return this node's view of the cluster. Raises ``StoreUnavailable`` when it is not open."""
        return await self._require_running().node.status()

    async def remove_member(self, node_id: int) -> None:
        """Permanently remove a node from the cluster, whether or not it is running.

        Raises ``ConfigError`` if it is not a member, and ``StoreUnavailable`` if there is no leader.
        """
        await remove_member(self._settings, await self.status(), node_id)

    async def set_voters(self, voters: Sequence[int]) -> None:
        """Atomically set the voting members. Raises ``StoreUnavailable`` if there is no leader."""
        await set_voters(self._settings, await self.status(), voters)

    def step_down(self, reason: str) -> None:
        """Leave the cluster for the length of an election, since the engine cannot transfer its leadership."""
        self._step_down_reason = reason

    async def read_history(self, *, is_current: bool = False) -> History:
        """Return what the local replica has applied. Raises ``Unavailable``.

        A current history includes every commit that was made before the call. Only that needs a leader.
        """
        log = self._require_running().log
        if is_current:
            await self.write(_PING)  # A read would not do: a leader that has just restarted may answer it too early.
        return await log.read_history(log.acknowledged if is_current else 1)

    async def write_mark(self) -> bool:
        """Try to add a record to the history that no write overwrites, and return whether that succeeded."""
        return await self._require_running().log.write_mark()

    async def quarantine(self) -> None:
        """Stop the engine for good and keep its files, because they differ from the majority's."""
        await self._stop_monitor()  # It would restart the engine, which rebuilds the database.
        error = divergence_error()
        self._unavailable_reason = error
        _log.error("%s; %s", error.message, error.hint)
        await asyncio.to_thread(mark_diverged, self._settings.data_dir)
        async with self._lifecycle_lock:
            await self._abandon()

    def _require_running(self) -> _RunningNode:
        if self._running is None:
            error = self._unavailable_reason or StoreUnavailable(f"the database {self._settings.data_dir} is not open")
            raise error.with_traceback(None)  # Its traceback would otherwise keep the frames of every call.
        return self._running

    def _require_serving(self) -> _RunningNode:
        running = self._require_running()
        running.log.stall.check()  # Even its replica is of no use, because the engine still believes it is current.
        return running

    def _report_stall(self, error: StoreUnavailable | None) -> None:
        if error is None:
            _log.warning("node %d has rejoined the cluster", self._settings.node_id)
        else:
            _log.warning("node %d has temporarily left the cluster: %s", self._settings.node_id, error.message)
        self._watches.notify()  # Calls that wait for a change read again, and get the error.

    async def _stop_monitor(self) -> None:
        task, self._monitor_task = self._monitor_task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        self._unavailable_reason = None

    async def _monitor(self) -> None:
        """Stop the node when its disk is full or its engine fails, so the others can proceed; restart it later."""
        while True:
            await asyncio.sleep(POLL_SECONDS)  # there is no notification for a full disk
            try:
                await self._check_health()
            except Exception as error:  # noqa: BLE001 -- a failing disk can raise anything; keep monitoring
                _log.warning("node %d could not check its store", self._settings.node_id, exc_info=error)
                await asyncio.sleep(START_RETRY_SECONDS)

    async def _check_health(self) -> None:
        if self._running is None:  # For example, the log may have been deleted to free up a full disk.
            self._has_lost_log = not await asyncio.to_thread(has_log, self._settings)
        try:
            self.check_files()
        except StoreUnavailable:  # The server is about to stop. Rejoining would write to another store's directory.
            return
        disk = await asyncio.to_thread(measure_disk, self._settings.data_dir)
        if self._running is not None:
            reason = _find_failure(self._running, disk)
            if reason is not None:
                await self._leave(reason)
            elif self._step_down_reason:
                await self._sit_out_election()
        elif disk.free + disk.transient >= disk.needed_to_rejoin:
            await self._rejoin()

    async def _leave(self, reason: StoreUnavailable) -> None:
        _log.warning("node %d has temporarily left the cluster: %s", self._settings.node_id, reason.message)
        self._unavailable_reason = reason
        if not isinstance(
            reason, StoreFull
        ):  # SQLite survives a full disk; any other failure may have corrupted the database
            # The marker cannot be written on a read-only disk, but this process rebuilds the database anyway.
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._mark.require_rebuild)
        async with self._lifecycle_lock:
            await self._abandon()

    async def _sit_out_election(self) -> None:
        message = f"node {self._settings.node_id} steps down as the leader, because {self._step_down_reason}"
        self._step_down_reason = ""
        _log.warning("%s", message)
        self._unavailable_reason = StoreUnavailable(message, hint="retry, or use another node")
        async with self._lifecycle_lock:
            await self._abandon()
        await asyncio.sleep(2 * self._settings.leader_loss_seconds)  # The first election may be split.

    async def _rejoin(self) -> None:
        async with self._lifecycle_lock:
            try:
                self._running = await self._open()
            except BlixardError as error:
                if isinstance(error, StoreUnavailable):
                    self._unavailable_reason = error
                _log.warning("node %d could not rejoin the cluster: %s", self._settings.node_id, error.message)
                return
        self._unavailable_reason = None
        _log.warning("node %d has rejoined the cluster", self._settings.node_id)

    async def _open(self) -> _RunningNode:
        make_private_directory(self._settings.data_dir)
        check_local(self._settings.data_dir)
        await asyncio.to_thread(self._mark.wait_until_unlocked)
        await asyncio.to_thread(delete_stale_snapshots, self._settings.data_dir)
        await asyncio.to_thread(_check_not_founding, self._settings)
        disk = await asyncio.to_thread(measure_disk, self._settings.data_dir)
        if disk.is_low:
            raise _disk_full_error(disk, LOG_BYTES)
        running = _RunningNode(await self._start(), self._settings)
        try:
            await asyncio.to_thread(self._mark.mark_reusable)
            running.log.stall.on_change = self._report_stall
            running.start()
            self._watches.follow(running.node, running.is_lagging)
            await _wait_for_leader(running)
            await migrate(running.read_from_leader, running.write_one, load_migrations(self._migrations))
            await asyncio.to_thread(record_membership, self._settings)
        except BaseException:
            await self._close(running)
            raise
        return running

    async def _start(self) -> Node:
        deadline = time.monotonic() + START_SECONDS
        while True:
            settings = await discover_members(self._settings, START_SECONDS)
            await asyncio.to_thread(self._mark.set)
            try:
                return await blixard_hiqlite.start(to_engine_settings(settings))
            except blixard_hiqlite.StartFailed as error:
                if not str(error).startswith(_CONNECT_ERROR_PREFIX) or time.monotonic() > deadline:
                    raise StoreUnavailable(
                        f"node {self._settings.node_id} could not start: {error}",
                        hint="check that the other nodes are running, that all addresses and secrets are correct, "
                        f"and that this node's ports are free. {RESET_HINT}",
                    ) from error
            await asyncio.sleep(START_RETRY_SECONDS)  # The other nodes may be starting or electing a leader.

    async def _close(self, running: _RunningNode) -> None:
        await self._watches.leave()
        await running.stop()
        is_clean = running.node.trouble() is None
        try:
            is_clean = is_clean and await self._shut_down_gracefully(running.node)
        except blixard_hiqlite.HiqliteError:
            is_clean = False  # no data is lost: the marker remains, so the next start recovers from the log
        finally:
            await asyncio.to_thread(running.node.end, END_SECONDS)
        if is_clean:
            await asyncio.to_thread(self._mark.clear)

    async def _shut_down_gracefully(self, node: Node) -> bool:
        """Shut the engine down gracefully, and return whether it finished before ``abort`` was called."""
        closing: asyncio.Future[None] = asyncio.ensure_future(node.close(CLOSE_SECONDS))
        aborted = asyncio.create_task(self._aborted.wait(), name="blixard-cluster-hurry")
        awaited: set[asyncio.Future[Any]] = {closing, aborted}  # The results are unused.
        try:
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            if closing.done():
                closing.result()
            return closing.done()
        finally:
            closing.cancel()
            aborted.cancel()
            await asyncio.gather(closing, aborted, return_exceptions=True)


class _RunningNode:
    """The components that exist only while the node is running."""

    def __init__(self, node: Node, settings: NodeSettings) -> None:
        self.node = node
        self.files = NodeFiles(settings.data_dir)
        self.log = ReplicatedLog(node, settings)
        self.writes = RequestBatcher(self.log.write, name="blixard-cluster-writes")
        self.leader_reads = RequestBatcher(self.log.read_from_leader, name="blixard-cluster-leader-reads")
        self.local_reads = RequestBatcher(self.read_local, name="blixard-cluster-local-reads")
        self.contact = LeaderMonitor(node.status, self.log.probe_leader, settings)
        self._test_write: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.contact.start()
        self.log.forwarding.start()
        self.log.stall.start()
        for batcher in (self.writes, self.leader_reads, self.local_reads):
            batcher.start()

    async def stop(self) -> None:
        if self._test_write is not None:
            self._test_write.cancel()
            await asyncio.wait([self._test_write])
        await self.contact.stop()
        for batcher in (self.writes, self.leader_reads, self.local_reads):
            await batcher.stop()
        await self.log.forwarding.stop()
        await self.log.stall.stop()

    async def require_leader(self, batcher: RequestBatcher) -> RequestBatcher:
        """Return ``batcher``, or fail fast with ``StoreUnavailable`` if there has been no leader for too long."""
        await self.contact.check()
        return batcher

    def start_test_write(self, interval: float) -> None:
        """Commit a write without an effect in the background, unless that was done in the last ``interval`` seconds."""

        async def write() -> None:
            with contextlib.suppress(BlixardError):  # Only its consequences for the monitors matter.
                await self.require_leader(self.writes)
                await self.writes.call(build_statement(_PING, {}), _PING.name)
            await asyncio.sleep(interval)

        if self._test_write is None or self._test_write.done():
            self._test_write = asyncio.create_task(write(), name="blixard-cluster-test-write")

    def is_lagging(self) -> bool:
        """Return whether the replica has lacked a commit for longer than a read waits, and there is a leader."""
        return self.log.lag.measure() > LAG_SECONDS and not self.contact.seconds_without_leader()

    async def read_local(self, operations: Sequence[Operation]) -> Sequence[Outcome]:
        """Read the local replica. If it lags, read from the leader; without a leader, accept the stale replica."""
        outcomes = None if self.is_lagging() else await self.log.read_local(operations)
        if outcomes is not None:
            return outcomes
        try:
            await self.contact.check()
            return await self.log.read_from_leader(operations)
        except StoreUnavailable:
            outcomes = (
                await self.log.read_local(operations, may_lag=True) if self.contact.seconds_without_leader() else None
            )
            if outcomes is None:
                raise
            return outcomes

    async def read_from_leader(self, statement: Statement) -> list[Row]:
        return _extract_rows(await self.leader_reads.call(build_statement(statement, {}), statement.name))

    async def write_one(self, operation: Operation) -> Outcome:
        return (await self.log.write([operation]))[0]


def _check_not_founding(settings: NodeSettings) -> None:
    """Raise ``StoreUnavailable`` if the engine could create a cluster, unless that is intended."""
    if settings.node_id == 1 and not settings.may_found and not has_log(settings):
        raise StoreUnavailable(
            f"the Raft log of node 1 is missing from {settings.data_dir}; starting would create a new, empty cluster",
            hint="copy the directory back, or restore a backup",
        )


async def _wait_for_leader(running: _RunningNode) -> None:
    """Wait up to ``START_SECONDS`` for a leader. After a full outage, the nodes reconnect one by one."""
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            await running.read_from_leader(_PING)
        except StoreUnavailable:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(POLL_SECONDS)  # A read fails immediately while the leader is unreachable.
        else:
            return


def _find_failure(running: _RunningNode, disk: DiskSpace) -> StoreUnavailable | None:
    """Return the reason why this node cannot continue, or None."""
    if disk.is_low and not disk.is_settling:
        return _disk_full_error(disk, disk.needed_to_rejoin)
    if engine_error := running.node.trouble():
        return translate_engine_error(engine_error)
    if failure := running.contact.failure:
        return translate_engine_error(failure)
    return None


def _disk_full_error(disk: DiskSpace, needed: int) -> StoreFull:
    free, required = format_sizes(disk.free, needed)
    return StoreFull(
        f"this node's disk is nearly full: {free} available, {required} required",
        hint=(
            "free up disk space; the node will rejoin automatically. The other nodes keep running, and no "
            "acknowledged write is lost"
        ),
    )


def _extract_rows(outcome: Outcome) -> list[Row]:
    if isinstance(outcome, Failure):
        raise InternalError("expected rows, got an error")
    return cast("list[Row]", outcome)


def to_engine_settings(settings: NodeSettings) -> Settings:
    """Convert the settings to the format of the native binding."""
    shortest, longest = settings.election_seconds
    return {
        "node_id": settings.node_id,
        "members": [(member.id, member.raft, member.api) for member in settings.members],
        "data_dir": str(settings.data_dir),
        "listen_raft": settings.listen,
        "listen_api": settings.listen,
        "secret_raft": settings.raft_secret,
        "secret_api": settings.api_secret,
        "heartbeat_ms": round(settings.heartbeat_seconds * 1000),
        "election_ms": (round(shortest * 1000), round(longest * 1000)),
        "logs_until_snapshot": settings.entries_until_snapshot,
        "log_file_bytes": LOG_FILE_BYTES,
        "tls": None if (tls := settings.tls) is None else (str(tls.certificate), str(tls.key), str(tls.authority)),
        "is_learner": settings.is_learner,
        "start_seconds": START_SECONDS,
    }
