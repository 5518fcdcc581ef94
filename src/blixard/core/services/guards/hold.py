"""The hold of ``restore --paused``, under which the store starts, sends and deletes nothing by itself."""

from __future__ import annotations

from blixard.core.services.guards.alerts import GuardAlerts
from blixard.core.storage.repositories.maintenance.store_facts import HOLD, StoreFactRepository
from blixard.errors import StorePaused

PAUSED = "store is paused after a restore"
RESUME = "review its jobs, schedules, webhooks and tokens, and then run `blixard store resume` as an owner"


class StoreHold:
    """A hold starts only while no process uses the store. A store without one is therefore read only once."""

    def __init__(self, facts: StoreFactRepository, alerts: GuardAlerts) -> None:
        self._facts = facts
        self._alerts = alerts
        self._is_released = False

    async def is_held(self) -> bool:
        """Return whether the store is paused, and update the alert. Raises ``StoreUnavailable``."""
        if not self._is_released and await self._facts.find(HOLD, bool) is None:
            self._is_released = True
            self._alerts.clear(StorePaused.code)
        if self._is_released:
            return False
        from blixard.protocol.troubles import Trouble  # Imported lazily: a hold is rare.

        text = f"The {PAUSED}: jobs, schedules, webhooks, sandboxes, outboxes, expiry and pruning wait"
        self._alerts.report(Trouble(code=StorePaused.code, text=text, unblock=RESUME))
        return True

    async def refuse(self, consequence: str) -> None:
        """Raise ``StorePaused`` if the store is paused."""
        if await self.is_held():
            raise StorePaused(f"the {PAUSED}, so {consequence}", hint=RESUME)

    async def resume(self) -> bool:
        """End the hold for all namespaces, and return whether there was one."""
        return await self._facts.delete(HOLD)
