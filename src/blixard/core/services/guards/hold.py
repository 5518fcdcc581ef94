"""The hold of ``restore --paused``, under which the store starts, sends and deletes nothing by itself."""

from __future__ import annotations

from blixard.core.storage.repositories.maintenance.store_facts import HOLD, StoreFactRepository
from blixard.protocol.system import ResumeStoreReply


class StoreHold:
    """A hold starts only while no process uses the store. A store without one is therefore read only once."""

    def __init__(self, facts: StoreFactRepository) -> None:
        self._facts = facts
        self._is_released = False

    async def is_held(self) -> bool:
        if not self._is_released and await self._facts.find(HOLD, bool) is None:
            self._is_released = True
        return not self._is_released

    async def resume(self, _namespace: str) -> ResumeStoreReply:
        """End the hold for all namespaces. Idempotent."""
        return ResumeStoreReply(was_paused=await self._facts.delete(HOLD))
