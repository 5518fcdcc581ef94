"""Decide when a process checks and advances the marker, and raise the alerts."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator

from blixard.core.services.core import Core
from blixard.core.services.guards.blobs import alerts
from blixard.core.services.guards.blobs.ownership import Ownership
from blixard.core.storage.files.object_blobs import ObjectBlobStore
from blixard.domain.clock import Clock
from blixard.errors import BlixardError
from blixard.protocol.troubles import BLOB_GUARD_CODES, BLOBS_CLAIM_PENDING, Trouble
from blixard.telemetry import Logger

POLL_SECONDS = 4.0
WAIT_SECONDS = 10.0
"""The time between an advance and the first deletion, in which a running original polls twice."""
WAIT_CHECKS = 5
RECHECK_SECONDS = 1.0
"""The maximum age of the check that precedes a deletion."""
ADVANCE_SECONDS = 30.0
"""The minimum interval between advances for uploads. It is below the age at which ``prune --unused`` deletes them."""
TIMEOUT_SECONDS = 3.0
"""The longest that the marker delays an upload, a list of alerts or an exit."""
QUIET_FAILURES = 2
"""Polls that may fail in a row without an alert, as during a failover."""

_log = Logger("maintenance")


class BlobGuard:
    """Polls the marker in a server, and in any other process once it stores blobs. Call ``close``."""

    def __init__(self, core: Core, url: str) -> None:
        blobs = core.blobs
        assert isinstance(blobs, ObjectBlobStore)
        blobs.track_use = self._track_use
        self._ownership = Ownership(core, blobs, url)
        self._blobs = blobs
        self._clock = core.clock
        self._alerts = core.guard_alerts
        self._lock = asyncio.Lock()
        self._poller: asyncio.Task[None] | None = None
        self._reason: Trouble | None = None
        self._is_server = False
        self._has_claim = False
        self._uses = 0
        self._published_uses = 0
        """How many of the uses the marker has been advanced for."""
        self._failures = 0
        self._has_checked = False
        self._advanced_at = -math.inf

    def start(self) -> None:
        """Start a server's polling."""
        self._is_server = True
        self._ownership.is_in_use = True
        self._record_use()

    def _record_use(self) -> None:
        """Start polling if necessary, and advance the counter soon, which exposes every earlier snapshot."""
        self._uses += 1
        if self._poller is None:
            self._poller = asyncio.create_task(self._poll(), name="poll the owner of the blobs")

    async def close(self) -> None:
        """Stop polling, and advance the counter for the last uploads. Idempotent."""
        if self._poller is None or self._poller.done():
            return
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    if self._uses > self._published_uses and not self._failures:
                        await self._check(advance=True, is_routine=True)
        finally:
            self._poller.cancel()
            await asyncio.gather(self._poller, return_exceptions=True)

    @contextlib.asynccontextmanager
    async def _track_use(self) -> AsyncIterator[None]:
        """Surround an upload or a new reference. Errors of the marker do not affect it."""
        self._ownership.is_in_use = True
        if not self._has_claim:  # After an upload, any prefix would look like this store's own.
            with contextlib.suppress(BlixardError, TimeoutError):
                async with asyncio.timeout(TIMEOUT_SECONDS), self._lock:
                    await self._make_first_claim()
        yield
        self._record_use()

    async def refresh_alert(self) -> None:
        """Update the alert without writing anything, unless a server's polling does so."""
        if self._reason is alerts.UNVERIFIED:
            return  # A successful read would not show that writes work again.
        if not (self._is_server and self._has_checked):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    await self._check(dry_run=True)

    async def start_pass(self, *, dry_run: bool) -> DeletionPermit:
        """Advance the counter for a pass that deletes blobs."""
        is_valid = await self._check(advance=not dry_run, dry_run=dry_run)
        return DeletionPermit(self, self._blobs, self._clock, is_valid=is_valid)

    async def recheck(self) -> bool:
        """Return whether this store may still delete."""
        return await self._check()

    async def take_over(self) -> str | None:
        """Become the only store that deletes from the prefix, and return the previous one. Raises ``Unavailable``."""
        async with self._lock:
            previous = await self._ownership.take_over()
            self._report(None)
        _log.info("this store has taken over storage.blob_url", previous_owner=previous)
        return previous

    async def _make_first_claim(self) -> None:
        if not self._has_claim:
            await self._ownership.load_claim()
            try:
                await self._ownership.check()
            finally:
                self._has_claim = True

    async def _poll(self) -> None:
        while True:
            await self._check(is_routine=True)
            await asyncio.sleep(POLL_SECONDS)

    async def _check(self, *, advance: bool = False, dry_run: bool = False, is_routine: bool = False) -> bool:
        async with self._lock:
            uses = self._uses
            # Decided under the lock, because the previous holder's write may have failed.
            if is_routine and uses > self._published_uses:
                advance = advance or self._clock.monotonic() - self._advanced_at >= ADVANCE_SECONDS
            try:
                reason = await self._ownership.check(advance=advance, dry_run=dry_run)
            except Exception as error:  # noqa: BLE001 -- no error may end the polling
                await self._record_failure(error, is_routine=is_routine)
                if advance:  # Otherwise the next successful read would end the alert about a denied write.
                    self._uses += 1
                    self._advanced_at = -math.inf
                return False
            finally:
                self._has_checked = True
            self._failures = 0
            if advance:
                self._published_uses = uses
                self._advanced_at = self._clock.monotonic()
            # After an upgrade, embedded programs would otherwise print a warning for a day.
            is_pending = reason is not None and reason.code == BLOBS_CLAIM_PENDING
            if self._is_server or not (is_routine and is_pending):
                self._report(reason)
            return reason is None

    async def _record_failure(self, error: Exception, *, is_routine: bool) -> None:
        self._failures += 1
        if is_routine and (self._failures <= QUIET_FAILURES or await self._blobs.find_outage()):
            return  # An outage has its own alert.
        if self._reason is not alerts.UNVERIFIED:
            _log.warning("cannot check the owner of storage.blob_url", error=str(error))
        self._report(alerts.UNVERIFIED)

    def _report(self, reason: Trouble | None) -> None:
        self._reason = reason
        for code in BLOB_GUARD_CODES:
            if reason is not None and reason.code == code:
                self._alerts.report(reason)
            else:
                self._alerts.clear(code)


class DeletionPermit:
    """One pass's right to delete. Once it is invalid, it stays so."""

    def __init__(self, guard: BlobGuard, blobs: ObjectBlobStore, clock: Clock, *, is_valid: bool) -> None:
        self.is_valid = is_valid
        self._guard = guard
        self._blobs = blobs
        self._clock = clock
        self._checked_at: float | None = None

    async def renew(self) -> bool:
        """Update ``is_valid`` before a deletion, and return whether that took any time.

        The wait is part of the first call, so that a pass with nothing to delete finishes promptly.
        """
        if self._checked_at is None:
            await self._wait()
        elif self._clock.boottime() - self._checked_at >= RECHECK_SECONDS:
            self.is_valid = self.is_valid and await self._guard.recheck()
        else:
            return False
        self._checked_at = self._clock.boottime()
        return True

    async def covers_leftovers(self) -> bool:
        """Return whether the quarantine has expired blobs that this pass may delete."""
        if not (self.is_valid and await self._blobs.list_leftovers()):
            return False
        await self.renew()
        return self.is_valid

    async def _wait(self) -> None:
        # A clone that advanced at the same moment may have overwritten the stamp. The checks on the way warn it.
        for _ in range(WAIT_CHECKS):
            if self.is_valid:
                await asyncio.sleep(WAIT_SECONDS / WAIT_CHECKS)
                self.is_valid = await self._guard.recheck()
