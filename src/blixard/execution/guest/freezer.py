"""Stops the guest's programs while the VM is paused or copied, until it has the right time and new randomness."""

from __future__ import annotations

import contextlib
import os
import time

from blixard.execution.guest.sandbox import GROUPS

FREEZE_SECONDS = 2.0
"""How long to wait for system calls to end. A process whose call takes longer still stops before it runs again."""
POLL_INTERVAL = 0.005


class Freezer:
    """Freezes every cgroup. Only the agent and kernel threads are outside them."""

    def __init__(self, root: str = GROUPS) -> None:
        self._root = root
        self._frozen: list[str] = []

    def freeze(self) -> None:
        """Freeze the cgroups that are running. One that root has frozen in the guest stays frozen after ``thaw``."""
        for name in os.listdir(self._root):
            group = f"{self._root}/{name}"
            if _has_line(f"{group}/cgroup.freeze", "0"):
                self._frozen.append(group)
                _set_frozen(group, "1")
        deadline = time.monotonic() + FREEZE_SECONDS
        for group in self._frozen:
            while _has_line(f"{group}/cgroup.events", "frozen 0") and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL)

    def thaw(self) -> None:
        while self._frozen:
            _set_frozen(self._frozen.pop(), "0")


def _has_line(path: str, line: str) -> bool:
    try:
        with open(path, encoding="ascii") as file:
            return line in file.read().splitlines()
    except OSError:  # The entry is not a cgroup, or has been removed.
        return False


def _set_frozen(group: str, value: str) -> None:
    with contextlib.suppress(OSError), open(f"{group}/cgroup.freeze", "w", encoding="ascii") as file:
        file.write(value)  # This fails if the cgroup has been removed.
