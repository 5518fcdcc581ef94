"""The lease of a worker session: how long it lasts, and the renewals that keep it while syncs are overdue."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from blixard.core.services.clock import MAX_STEP_SECONDS
from blixard.domain.clock import Clock
from blixard.domain.lease import SyncRequest, get_poll_seconds
from blixard.errors import BlixardError, SessionExpired, StoreUnavailable
from blixard.execution.worker.gateways.gateway import RemoteGateway

BUSY_POLL_SHARE = 3 / 8
"""Length of a busy worker's long poll, as a share of the full one.

The last answered sync is up to two polls old when an outage starts. The extension of one full poll covers that, and
leaves a quarter of it to reconnect.
"""
RENEWAL_TIMEOUT_POLLS = 4
"""Timeout of a renewal in full polls, which bounds the number of open connections."""
MAX_UNSYNCED_SECONDS = 300.0
"""How long renewals alone keep a lease. A worker whose syncs never arrive must not hold its jobs forever."""
logger = logging.getLogger(__name__)


class SessionLease:
    """Tracks when a server may reassign a session's jobs. It needs neither a ``Worker`` nor a ``Session``.

    The owner runs ``keep``, reports each answered sync to ``record_sync``, and stops its work when ``wait_for_lapse``
    returns. All times are boot times, and a lease counts from the sending of the request that renewed it.
    """

    def __init__(
        self,
        session: str,
        seconds: float,
        gateway: RemoteGateway | None,
        clock: Clock,
        has_work: Callable[[], bool],
        wanted: float = 0.0,
    ) -> None:
        """Create the lease. ``gateway`` is None if the control plane is in this process, where syncs are enough.

        ``wanted`` is the ``wanted_lease`` of the owner's syncs.
        """
        self.seconds = seconds
        self.is_remote = gateway is not None
        self._session = session
        self._gateway = gateway
        self._clock = clock
        self._has_work = has_work
        self._wanted = wanted
        self._full_poll = get_poll_seconds(seconds)
        self._extension = 0.0
        self._renewed_at = clock.boottime()
        self._expires_at = self._renewed_at + seconds
        self._unsynced_since: float | None = None
        """When the first renewal after the last sync or lapse succeeded."""

    @property
    def seconds_left(self) -> float:
        return self._expires_at - self._clock.boottime()

    @property
    def poll_seconds(self) -> float:
        """How long the next sync may wait. An idle worker has nothing to lose, and polls less often."""
        return self._full_poll * BUSY_POLL_SHARE if self.is_remote and self._has_work() else self._full_poll

    @property
    def is_recent(self) -> bool:
        """Whether the last answered sync is at most one poll old, so that the next is not overdue after a poll."""
        return self._clock.boottime() - self._renewed_at <= self.poll_seconds

    def record_sync(self, sent_at: float, extension: float) -> None:
        """Record that a sync was answered."""
        self._unsynced_since = None
        self._extend(sent_at, extension)

    def record_error(self, sent_at: float, error: BlixardError) -> None:
        """Record a failed request. It counts as a sync if the server has stopped its lease timers."""
        if isinstance(error, StoreUnavailable) and error.leases:
            self.record_sync(sent_at, self._extension)

    async def wait_for_lapse(self, grace: float = 0.0) -> bool:
        """Wait until the lease has been over for ``grace`` seconds, and return True.

        With a grace period, return False as soon as the lease is valid again.
        """
        while (left := self.seconds_left) > -grace:
            if grace and left > 0:
                return False
            await self._sleep(left + grace)
        return True

    async def keep(self, on_expired: Callable[[SessionExpired], None]) -> None:
        """While syncs are overdue, renew at every server, without waiting for earlier requests."""
        if self._gateway is None:
            return
        async with asyncio.TaskGroup() as renewals:
            while True:
                overdue_at = self._renewed_at + 2 * self.poll_seconds + self._full_poll / 4
                if (early := overdue_at - self._clock.boottime()) > 0:
                    await self._sleep(early)
                    continue
                if not self._is_stuck():
                    for url in self._gateway.urls:
                        renewals.create_task(self._renew(self._gateway, url, on_expired), name=f"renew at {url}")
                await asyncio.sleep(self._get_retry_seconds())

    def _is_stuck(self) -> bool:
        since = self._unsynced_since
        return since is not None and self._renewed_at - since > MAX_UNSYNCED_SECONDS

    def _get_retry_seconds(self) -> float:
        """Return the delay until the next renewals. It shrinks only near the end, to spare an overloaded server."""
        longest = self._full_poll / 2
        left = self.seconds_left
        return min(max(left / 3, longest / 8), longest) if left > 0 and self._has_work() else longest

    async def _renew(self, gateway: RemoteGateway, url: str, on_expired: Callable[[SessionExpired], None]) -> None:
        request = SyncRequest(
            session=self._session,
            number=1,
            heeds_recalls=self._has_work(),
            wants_extension=True,
            only_renews=True,
            wanted_lease=self._wanted,
        )
        sent_at = self._clock.boottime()
        try:
            reply = await gateway.renew(url, request, RENEWAL_TIMEOUT_POLLS * self._full_poll)
        except SessionExpired as error:
            on_expired(error)
        except BlixardError as error:  # The syncs report errors that last.
            self.record_error(sent_at, error)
            logger.debug("cannot renew session %s at %s: %s", self._session, url, error)
        else:
            if self._unsynced_since is None or self.seconds_left <= 0:
                self._unsynced_since = sent_at
            self._extend(sent_at, reply.extension)

    def _extend(self, sent_at: float, extension: float) -> None:
        self._extension = extension
        self._renewed_at = max(self._renewed_at, sent_at)
        self._expires_at = max(self._expires_at, sent_at + self.seconds + extension)

    async def _sleep(self, seconds: float) -> None:
        """Sleep for at most ``seconds``. The steps are short, because the loop's timers stop in a system suspend."""
        await asyncio.sleep(min(seconds, self.seconds / 10, MAX_STEP_SECONDS / 2))
