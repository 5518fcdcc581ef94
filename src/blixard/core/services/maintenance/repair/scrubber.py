"""Slowly compare all files with the other nodes, to find what the events do not show."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from blixard.core.services.cluster import ClusterService
from blixard.core.services.maintenance.config import REST_FACTOR
from blixard.core.services.maintenance.repair.copying import copy_blobs, copy_logs
from blixard.core.services.replication import Replication
from blixard.core.storage.files.log_frames import Read
from blixard.core.storage.files.logs import scan_log
from blixard.core.storage.replication.blobs import ReplicatedBlobStore
from blixard.core.storage.replication.peers import PAGE_SIZE, Peer
from blixard.core.storage.repositories.maintenance import MaintenanceRepository
from blixard.core.storage.repositories.maintenance.repair import RepairRepository
from blixard.domain.clock import Clock
from blixard.errors import Unavailable

ROUND_SECONDS = 300.0
"""Delay before a finished scan starts again, and the longest rest between its pages."""
RETRY_SECONDS = 5.0


class _Page(msgspec.Struct, frozen=True):
    """The names of the files that were checked, and counts of the repairs."""

    names: list[str]
    counts: dict[str, int]


class _Scan(msgspec.Struct):
    """A repeated walk through one listing. ``check`` repairs the page that follows a name."""

    check: Callable[[str], Awaitable[_Page]]
    after: str = ""
    due_at: float = float("-inf")
    has_finished: bool = False


class Scrubber:
    """Scans this node's logs and each peer's blobs and logs, independently of each other.

    A scan rests after each full page that needed no repair, except in a new node's first round.
    """

    def __init__(
        self,
        replication: Replication,
        repository: RepairRepository,
        maintenance: MaintenanceRepository,
        cluster: ClusterService,
        clock: Clock,
    ) -> None:
        self._replication = replication
        self._repository = repository
        self._maintenance = maintenance
        self._cluster = cluster
        self._clock = clock
        self._local_scan = _Scan(self._check_local_logs)
        self._peer_scans: dict[Peer, list[_Scan]] = {}
        self._is_synced = False

    async def run_once(self) -> dict[str, int]:
        """Continue the scans that are due, and return the numbers of files copied and deleted."""
        peers = (await self._replication.replicas.others()).all
        self._peer_scans = {peer: self._peer_scans.get(peer) or self._create_scans(peer) for peer in peers}
        scans = [scan for peer in peers for scan in self._peer_scans[peer]]
        self._is_synced = self._is_synced or await self._cluster.is_synced()
        counts: Counter[str] = Counter()
        for scan in scans:
            counts += await self._continue(scan, rests=self._is_synced or scan.has_finished)
        if not self._is_synced and all(scan.has_finished for scan in scans):
            await self._cluster.mark_synced()
            self._is_synced = True
        return counts + await self._continue(self._local_scan, rests=True)

    def _create_scans(self, peer: Peer) -> list[_Scan]:
        logs = _Scan(partial(self._compare_logs, peer))
        if self._replication.blobs is None:
            return [logs]
        return [_Scan(partial(self._compare_blobs, self._replication.blobs, peer)), logs]

    async def _continue(self, scan: _Scan, *, rests: bool) -> Counter[str]:
        counts: Counter[str] = Counter()
        while self._clock.monotonic() >= scan.due_at:
            started = self._clock.monotonic()
            try:
                page = await scan.check(scan.after)
            except Unavailable:
                scan.due_at = self._clock.monotonic() + RETRY_SECONDS
                break
            counts.update(page.counts)
            now = self._clock.monotonic()
            scan.after = page.names[-1] if page.names else ""
            if not page.names:
                scan.has_finished = True
                scan.due_at = now + ROUND_SECONDS
            elif rests and len(page.names) >= PAGE_SIZE and not any(page.counts.values()):
                scan.due_at = now + min(REST_FACTOR * (now - started), ROUND_SECONDS)
        return counts

    async def _compare_blobs(self, blobs: ReplicatedBlobStore, peer: Peer, after: str) -> _Page:
        digests = await peer.list_blobs(after)
        listed = set(await blobs.local.list_after(after, PAGE_SIZE))
        missing = [digest for digest in digests if digest not in listed and not await blobs.has_local_copy(digest)]
        needed = sorted(await self._maintenance.referenced_blobs(missing)) if missing else []
        return _Page(digests, {"blobs_brought": await copy_blobs(blobs, needed)})

    async def _compare_logs(self, peer: Peer, after: str) -> _Page:
        page = await peer.list_logs(after)
        sizes = await self._replication.logs.local.inspect_many([key for _, key, _ in page], lambda _, size: size)
        needed = await self._repository.find_known_logs([key for _, key, size in page if sizes[key] < size])
        return _Page([name for name, _, _ in page], {"logs_brought": await copy_logs(self._replication, needed)})

    async def _check_local_logs(self, after: str) -> _Page:
        """Repair corrupt logs, and delete those whose jobs were pruned while this node was unreachable."""
        local = self._replication.logs.local
        page = await local.list_logs(after, PAGE_SIZE)
        keys = [key for _, key, _ in page]
        known = await self._repository.find_known_logs(keys)
        orphans = list(set(keys).difference(known))
        await local.delete(orphans)
        is_corrupt = await local.inspect_many(known, _is_corrupt)
        copied = await copy_logs(self._replication, [key for key in known if is_corrupt[key]])
        return _Page([name for name, _, _ in page], {"logs_orphaned": len(orphans), "logs_brought": copied})


def _is_corrupt(read: Read, size: int) -> bool:
    state = scan_log(read)
    return state.corrupt_at is not None or state.size < size
