"""A running store's ID, and the alerts about workers that expect or reach another store."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from blixard.core.services.core import Core
    from blixard.protocol.troubles import Trouble

ALERT_SECONDS = 60.0
"""How long an alert lasts after the last request that showed its cause. Workers retry more often than that."""


class StoreIdentity:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._reported_at: dict[str, float] = {}

    @property
    def id(self) -> str:
        """The ID of the open store. It is empty for a store in memory, or while the disk is too full to assign it."""
        return self._core.cluster.find_store_id() or ""

    def report(self, alert: Trouble) -> None:
        """Raise an alert that ends unless it is reported again."""
        self._reported_at[alert.code] = self._core.clock.monotonic()
        self._core.guard_alerts.report(alert)

    def clear_old_alerts(self) -> None:
        for code, reported_at in self._reported_at.items():
            if self._core.clock.monotonic() - reported_at > ALERT_SECONDS:
                self._core.guard_alerts.clear(code)
