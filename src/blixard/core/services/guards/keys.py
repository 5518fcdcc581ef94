"""Report a missing or wrong encryption key, and let the jobs that need it wait."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping

from blixard.core.services.core import Core
from blixard.core.storage.sealing import KeySource
from blixard.domain.outcome import KEY_MISSING_ERROR, AttemptError, Outcome, OutcomeKind
from blixard.domain.text.quantities import plural
from blixard.protocol.troubles import KEY_MISSING, Trouble

CHECK_SECONDS = 60.0
RECHECK_SECONDS = 2.0
"""Interval between checks while a key is missing."""
BACKOFF_SECONDS = (2, 10, 60, 600, 3600)
"""Delay of a job by attempt. It starts short, because another node may have the key. The last value repeats."""
WAKE_STEP = 1_000
REMEDY = (
    "copy the original secret.key into the data directory, or set secrets.key_file. If the key is lost, run `blixard "
    "secret set NAME` and `blixard trigger rotate NAME` for each, and recreate webhooks and sandboxes with secrets"
)


class KeyGuard:
    """Compares this process's keys with those of the stored values. As a maintenance pass, it also wakes jobs."""

    def __init__(self, core: Core, keys: KeySource) -> None:
        self._secrets = core.repositories.secrets
        self._alerts = core.guard_alerts
        self._clock = core.clock
        self._keys = keys
        self._checked_at = -math.inf
        self._locked = math.inf
        """How many values could not be decrypted at the last check. Before the first, jobs may be waiting for any."""
        self._should_wake = False

    async def check(self) -> None:
        """Raise or end the alert."""
        counts = await self._secrets.count_sealed()
        missing = await asyncio.to_thread(find_missing_keys, counts, self._keys) if counts else {}
        locked = sum(missing.values())
        self._should_wake |= bool(counts) and locked < self._locked
        self._locked = locked
        self._checked_at = self._clock.monotonic()
        if missing:
            self._alerts.report(Trouble(code=KEY_MISSING, text=describe_missing_keys(missing), unblock=REMEDY))
        else:
            self._alerts.clear(KEY_MISSING)

    async def run_once(self) -> dict[str, int]:
        if self._clock.monotonic() - self._checked_at >= (RECHECK_SECONDS if self._locked else CHECK_SECONDS):
            await self.check()
        if self._should_wake:
            now = self._clock.now()
            await self._secrets.wake_jobs(now, now + BACKOFF_SECONDS[-1] * 1_000_000, WAKE_STEP)
            self._should_wake = False
        return {}


def find_missing_keys(counts: Mapping[str, int], keys: KeySource) -> dict[str, int]:
    """Filter the numbers of values by key id down to the keys that the source lacks. Performs blocking I/O."""
    known = keys.read_ids()
    return {name: count for name, count in counts.items() if name not in known}


def describe_missing_keys(missing: Mapping[str, int]) -> str:
    return (
        f"The encryption key {', '.join(sorted(missing))} of {plural(sum(missing.values()), 'secret')} is missing or "
        "unusable. Without it, jobs and webhooks that need a secret wait, and triggers reject messages"
    )


def postponed_outcome(secret: str, attempt: int) -> Outcome:
    """Return the outcome that requeues a job without using up a retry."""
    error = AttemptError(
        type=KEY_MISSING_ERROR,
        message=f"the encryption key of the secret {secret} is missing or unusable",
        hint=REMEDY,
        retry_after=BACKOFF_SECONDS[min(attempt, len(BACKOFF_SECONDS)) - 1],
    )
    return Outcome(kind=OutcomeKind.RELEASED, error=error)
