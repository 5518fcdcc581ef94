"""Reports a full or unwritable store to clients that wait for jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from blixard.errors import BlixardError, StoreDamaged, StoreFull, StoreUnavailable

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient

FIRST_PROBE_SECONDS = 8.0


class StoreMonitor:
    """Probes the store with a write. While it is full or unwritable, jobs cannot finish and appear to hang."""

    def __init__(self) -> None:
        self._was_unavailable = False
        self._is_reported = False

    async def probe(self, client: AsyncClient) -> str | None:
        """Return a message about a problem with the store, or None if it is healthy or was already reported."""
        try:
            await client.health()
        except StoreFull as error:
            return self._report_once(f"{error}; jobs will resume when space is available")
        except StoreDamaged as error:
            return self._report_once(f"{error}; operations that access the corrupt pages will not complete")
        except StoreUnavailable as error:
            if self._was_unavailable:  # After a single failure, the store may just be busy or restarting.
                return self._report_once(f"{error}; jobs will resume when the store is available again")
            self._was_unavailable = True
        except BlixardError:  # The waiting call itself raises this error.
            pass
        else:
            self._was_unavailable = self._is_reported = False
        return None

    def _report_once(self, message: str) -> str | None:
        is_new, self._is_reported = not self._is_reported, True
        return message if is_new else None
