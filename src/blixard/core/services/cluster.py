"""The cluster service for a standalone host, which reports that there is no cluster."""

from __future__ import annotations

import shutil
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NoReturn

from blixard import __version__
from blixard.core.services.guards.clock_skew import ClockComparison
from blixard.core.services.guards.store_id import find_standalone_id
from blixard.domain.rules.features import Feature, has_feature
from blixard.domain.text.quantities import format_size
from blixard.errors import Conflict, NotSupportedHere, StoreUnavailable
from blixard.protocol.cluster import (
    DISK_ADVICE_PREFIX,
    ClusterView,
    CreateJoinTokenReply,
    CreateJoinTokenRequest,
    Greeting,
    JoinReply,
    JoinRequest,
    NewNode,
    Readmission,
)
from blixard.protocol.troubles import Trouble
lazy from blixard.core.storage.hiqlite.history import History

MIN_FREE_BYTES = 1 << 30
"""Free disk space below which a warning is shown, because a full disk rejects new jobs."""
STANDALONE_ADVICE = "this is a standalone host: jobs cannot run while it is down, and its data is not replicated"


class ClusterService:
    """The cluster service for a standalone host. ``blixard.core.cluster`` has the implementation for nodes."""

    def __init__(self, data_dir: Path | None = None) -> None:
        """Create the service. ``data_dir`` is None for an in-memory store."""
        self._data_dir = data_dir
        self._store_id: str | None = None
        self.clocks = ClockComparison()
        """The last result of ``compare_clocks``."""

    def find_store_id(self) -> str | None:
        """Return the store's ID, or None for a store in memory or if the ID cannot be assigned yet."""
        if self._store_id is None and self._data_dir is not None:
            self._store_id = find_standalone_id(self._data_dir)
        return self._store_id

    def get_store_id(self) -> str:
        """Return the store's ID, or raise ``StoreUnavailable``."""
        store_id = self.find_store_id()
        if store_id is None:
            raise StoreUnavailable(
                "the store's ID cannot be read or written", hint="check the data directory's permissions and free space"
            )
        return store_id

    async def check_start(self) -> None:
        """Raise ``Conflict`` or ``StoreUnavailable`` if this node must not run. Called before the store is opened."""

    async def open(self) -> None:
        """Record this node's version and load the membership. The store must be open."""

    async def promote_learners(self) -> dict[str, int]:
        """Promote eligible members to voters and return counters. The leader calls this periodically."""
        return {}

    async def save_nodes(self) -> dict[str, int]:
        """Save the membership outside the store and return counters. Every node calls this periodically."""
        return {}

    async def compare_clocks(self) -> ClockComparison:
        """Measure the other nodes' clocks. Every node calls this periodically."""
        return self.clocks

    async def compare_histories(self) -> dict[str, int]:
        """Stop the store and raise ``StoreDiverged`` if it differs from the majority's. Called periodically."""
        return {}

    async def read_history(self, *, is_current: bool = False) -> History:
        """Return what this node has applied. A current history includes every commit that was made before the call."""
        del is_current
        _raise_standalone()

    def step_down(self, reason: str) -> None:
        """Start handing the leadership to another node."""

    async def is_synced(self) -> bool:
        """Return whether this node has copied all job files that existed when it joined."""
        return True

    def get_reserved_bytes(self, reserve: int) -> int:
        """Return how much of the free disk space new jobs must leave, given the configured ``reserve``."""
        return reserve

    async def mark_synced(self) -> None:
        """Record that this node has copied all job files that existed when it joined."""

    async def list_versions(self) -> dict[int, str]:
        """Return the version with which each node last started."""
        return {}

    async def list_features(self) -> list[Feature]:
        """Return the features that every node supports. Reads the local replica, so it works without a leader."""
        versions = (await self.list_versions()).values()
        return [feature for feature in Feature if all(has_feature(version, feature) for version in versions)]

    async def require_feature(self, feature: Feature, subject: str) -> None:
        """Raise ``NotSupportedHere`` if a node lacks a feature. ``subject`` names it for users, such as an option."""
        for node, version in (await self.list_versions()).items():
            if not has_feature(version, feature):
                raise NotSupportedHere(
                    f"{subject} is unavailable while node {node} runs Blixard {version}",
                    hint="upgrade or remove that node",
                )

    async def view(self) -> ClusterView:
        """Return the cluster's status. Works without a leader."""
        size = 0 if self._data_dir is None else total_size(self._data_dir.glob("blixard.db*"))
        advice = (STANDALONE_ADVICE, *([] if self._data_dir is None else disk_warnings(self._data_dir)))
        return ClusterView(is_cluster=False, version=__version__, store_bytes=size, advice=advice)

    async def find_alerts(self) -> list[Trouble]:
        """Return the alerts for a lost majority, and for nodes that lag or do not respond. Works without a leader."""
        return []

    async def create_join_token(self, request: CreateJoinTokenRequest) -> CreateJoinTokenReply:
        """Create a join token. Its secret is returned only once.

        Raises ``Conflict`` on a standalone host, ``InvalidRequest`` or ``LimitExceeded``.
        """
        del request
        _raise_standalone()

    async def greet(self) -> Greeting:
        """Return the information available without authentication. Raises ``Conflict`` on a standalone host."""
        _raise_standalone()

    async def admit(self, request: JoinRequest) -> JoinReply:
        """Admit a node, which becomes a member when it starts. Idempotent for the same key.

        Raises ``Unauthenticated`` for a bad token, ``InvalidRequest``, ``LimitExceeded``, or ``Conflict`` for a version
        mismatch, clock skew, a duplicate id or address, or a standalone host. Nothing changes on error.
        """
        del request
        _raise_standalone()

    async def readmit(self, node: NewNode) -> Readmission:
        """Replace the member at a node's addresses, which has lost its log. Idempotent for the same key.

        Raises ``StoreUnavailable`` without a majority, or ``Conflict`` if that member was removed or is running.
        """
        del node
        _raise_standalone()

    async def remove(self, node_id: int, *, leave_two: bool = False) -> ClusterView:
        """Permanently remove a node, which need not be running.

        Raises ``NotFound``, or ``Conflict`` if it is the last node or the one handling the request, if no majority
        would remain, or if two nodes would remain and ``leave_two`` is not set.
        """
        del node_id, leave_two
        _raise_standalone()


def disk_warnings(directory: Path) -> list[str]:
    """Return a warning if the directory's disk is low on space."""
    free = shutil.disk_usage(directory).free
    if free >= MIN_FREE_BYTES:
        return []
    return [
        (
            f"{DISK_ADVICE_PREFIX} {directory} has only {format_size(free)} left, and new jobs are rejected when it "
            "is full: free up disk space"
        )
    ]


def total_size(paths: Iterable[Path]) -> int:
    """Return the total size of regular files in bytes, ignoring files that are deleted concurrently."""
    return sum(_get_file_size(path) for path in paths)


def _get_file_size(path: Path) -> int:
    try:
        found = path.stat()
    except FileNotFoundError:
        return 0
    return found.st_size if stat.S_ISREG(found.st_mode) else 0


def _raise_standalone() -> NoReturn:
    raise Conflict(
        "this is a standalone host, not a cluster node",
        hint="specify a node's data directory (--data-dir) or URL (--server), or create a cluster with "
        "`blixard cluster init`",
    )
