"""Measure how far the local replica is behind the leader, from the commit numbers in the leader's responses."""

from __future__ import annotations

import time

from blixard_hiqlite import Node


class ReplicaLag:
    """Remembers one commit of the leader until the replica has applied it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._commit = 0
        self._recorded_at = 0.0

    def record(self, commit: int) -> None:
        """Record a commit that the leader has reported. The successor of a diverged leader can report a lower one."""
        if commit < self._commit or self._has_caught_up():
            self._commit = commit
            self._recorded_at = time.monotonic()

    def measure(self) -> float:
        """Return for how many seconds the replica has been known to lack a commit, or 0."""
        return 0.0 if self._has_caught_up() else time.monotonic() - self._recorded_at

    def _has_caught_up(self) -> bool:
        return self._node.progress()[0] >= self._commit
