"""The alerts that guards have raised in this process."""

from __future__ import annotations

import logging

lazy from blixard.protocol.troubles import Trouble

logger = logging.getLogger(__name__)


class GuardAlerts:
    """Holds at most one alert per code, and logs when it starts and ends. Every namespace sees these alerts.

    A guard whose state is in the store also refreshes its alert in ``ControlPlane._check_guards``, so that other nodes
    and embedded commands show it too.
    """

    def __init__(self) -> None:
        self._active: dict[str, Trouble] = {}

    def report(self, alert: Trouble) -> None:
        """Raise an alert, or update its text without logging it again."""
        if alert.code not in self._active:
            logger.warning("%s; %s", alert.text, alert.unblock, extra={"is_alert": True})
        self._active[alert.code] = alert

    def clear(self, code: str) -> None:
        """End an alert if it is active."""
        if self._active.pop(code, None) is not None:
            logger.info("the alert %s has ended", code)

    def list_active(self) -> list[Trouble]:
        return list(self._active.values())
