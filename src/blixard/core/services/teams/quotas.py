"""Set and report namespace quotas. They are enforced on claim and on submission."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.maintenance.storage_counter import StorageCounter
from blixard.core.services.sandboxes import SandboxService
from blixard.core.storage.repositories.teams.quotas import QuotaState
from blixard.domain.quota import Quota, Use, check_quota, quota_error, submission_usage
from blixard.domain.rules.limits import MIB
from blixard.domain.rules.namespaces import check_namespace
from blixard.errors import NamespaceNotFound, NotSupportedHere
from blixard.protocol.boxes import SANDBOXES, SandboxesQuery, SandboxState
from blixard.protocol.namespaces import QuotaView

FIRST_COUNT_SECONDS = 5.0
"""How long setting a storage quota waits for the initial usage count."""


class QuotaService:
    def __init__(self, core: Core, sandboxes: SandboxService, invalidate: Callable[[], None]) -> None:
        """Create the service. ``invalidate`` is called after a change, so that cached specs are validated again."""
        self._quotas = core.repositories.quotas
        self._storage = StorageCounter(core)
        self._sandboxes = sandboxes
        self._limits = core.limits
        self._clock = core.clock
        self._unsized_mb = core.config.unsized_mb
        self._invalidate = invalidate

    async def set(self, namespace: str, name: str, changes: Quota) -> QuotaView:
        """Update the limits that are not None; 0 removes a limit. Running jobs are unaffected.

        Raises ``NamespaceNotFound`` or ``InvalidRequest``.
        """
        del namespace
        check_quota(changes)
        if not await self._quotas.set(check_namespace(name), changes, self._clock.now()):
            raise NamespaceNotFound(name)
        if changes.storage_mb:
            with contextlib.suppress(TimeoutError):  # On timeout, leave the counting to the next maintenance pass.
                async with asyncio.timeout(FIRST_COUNT_SECONDS):
                    await self._storage.count(name)
        self._limits.invalidate(name)
        self._invalidate()
        return next(iter(await self.quotas(name)), QuotaView(namespace=name, quota=Quota(), used=Use()))

    async def quotas(self, namespace: str = "") -> list[QuotaView]:
        """Return the quota of one namespace, if it has one, or all quotas if ``namespace`` is empty."""
        return [await self._build_view(state) for state in await self._quotas.list_states(self._unsized_mb, namespace)]

    async def check_storage(self, namespace: str, added: int = 0) -> None:
        """Raise ``QuotaExceeded`` if the namespace's last measured storage plus ``added`` bytes exceeds its quota."""
        for state in await self._quotas.list_states(self._unsized_mb, namespace):
            if state.quota.storage_mb is not None and state.used.storage_mb + added // MIB > state.quota.storage_mb:
                error = quota_error(namespace, Quota(storage_mb=state.quota.storage_mb), state.used, 0)
                error.hint = f"delete sandboxes or snapshots, {error.hint}"
                raise error

    async def _build_view(self, state: QuotaState) -> QuotaView:
        used = state.used
        if state.quota.limits_submissions:
            charges = submission_usage(
                state.quota, *await self._quotas.get_submission_usage(state.namespace), self._clock.now()
            )
            used = msgspec.structs.replace(used, waiting=charges.waiting, submissions=charges.submissions)
        if state.quota.sandboxes is not None:
            used = msgspec.structs.replace(used, sandboxes=await self._count_running_sandboxes(state.namespace))
        return QuotaView(namespace=state.namespace, quota=state.quota, used=used)

    async def _count_running_sandboxes(self, namespace: str) -> int:
        try:
            query = SandboxesQuery()
            views = await self._sandboxes.call(SANDBOXES, namespace, {}, None, query, is_served=True, may_wake=False)
        except NotSupportedHere:  # this control plane has no sandbox service
            return 0
        return sum(view.state is SandboxState.RUNNING for view in views)
