"""A running store's ID and origin, and the alerts about workers that expect or reach another store."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from blixard.core.storage.repositories.maintenance.store_facts import CREATED_AT
from blixard.errors import StoreUnavailable
lazy from blixard.core.services.core import Core
lazy from blixard.protocol.troubles import Trouble

ALERT_SECONDS = 60.0
"""How long an alert lasts after the last request that showed its cause. Workers retry more often than that."""


class StoreIdentity:
    def __init__(self, core: Core) -> None:
        self.origin = b""
        """What the store shares with all its copies, restores and cluster imports. Empty if it is unknown."""
        self._core = core
        self._reported_at: dict[str, float] = {}

    @property
    def id(self) -> str:
        """The ID of the open store. It is empty for a store in memory, or while the disk is too full to assign it."""
        return self._core.cluster.find_store_id() or ""

    async def load_origin(self) -> None:
        with suppress(StoreUnavailable):  # A corrupt store must still open.
            if (created_at := await self._core.repositories.store_facts.find(CREATED_AT, int)) is not None:
                self.origin = f"origin_{hashlib.sha256(str(created_at).encode()).hexdigest()[:16]}".encode()

    def report(self, alert: Trouble) -> None:
        """Raise an alert that ends unless it is reported again."""
        self._reported_at[alert.code] = self._core.clock.monotonic()
        self._core.guard_alerts.report(alert)

    def clear_old_alerts(self) -> None:
        for code, reported_at in self._reported_at.items():
            if self._core.clock.monotonic() - reported_at > ALERT_SECONDS:
                self._core.guard_alerts.clear(code)
