"""Refuse a retry whose job cannot take its unique key, or would wait for itself."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from blixard.core.services.core import Core
from blixard.core.services.jobs.unique_keys import MAX_KEY_RETRIES, UniqueKeys
from blixard.core.storage.repositories.sequences import is_retry_cycle
from blixard.core.storage.repositories.unique_keys import is_key_taken
from blixard.domain.rules.batch import parent_type
from blixard.errors import Conflict, ConstraintFailed, UnsafeRun


class Retries:
    def __init__(self, core: Core) -> None:
        self._keys = UniqueKeys(core)
        self._sequences = core.repositories.sequences

    async def find_refusals(self, namespace: str, ids: Sequence[str]) -> dict[str, UnsafeRun]:
        """Return the error of each job that cannot be retried together with the others."""
        refusals = await self._keys.find_refusals(namespace, ids)
        remaining = [job_id for job_id in ids if job_id not in refusals]
        cycles = await self._sequences.find_retry_cycles(namespace, remaining)
        return refusals | {job_id: _build_cycle_error(job_id, waiter) for job_id, waiter in cycles.items()}

    async def check(self, namespace: str, ids: Sequence[str]) -> None:
        """Raise ``UnsafeRun`` unless all these jobs can be retried."""
        for refusal in (await self.find_refusals(namespace, ids)).values():
            raise refusal

    async def reopen(
        self,
        namespace: str,
        levels: Sequence[Sequence[str]],
        write: Callable[[Sequence[Sequence[str]]], Awaitable[int]],
        skipped: dict[str, UnsafeRun] | None = None,
    ) -> int:
        """Call ``write``, which reopens jobs in one commit, and return its result.

        If the store refuses a job, raise ``UnsafeRun``. With ``skipped``, add the job to that, and reopen the others.
        """
        for _ in range(MAX_KEY_RETRIES):
            try:
                return await write(levels)
            except ConstraintFailed as error:
                if not (is_key_taken(error) or is_retry_cycle(error)):
                    raise
            ids = [job_id for level in levels for job_id in level]
            if skipped is None:
                await self.check(namespace, ids)
            else:
                skipped |= await self.find_refusals(namespace, ids)
                levels = [[job_id for job_id in level if job_id not in skipped] for level in levels]
        raise Conflict("too much contention for a unique key or sequence", hint="repeat the retry")


def _build_cycle_error(job_id: str, waiter: str) -> UnsafeRun:
    kind = parent_type(waiter)
    return UnsafeRun(
        f"job {job_id} cannot be retried yet: {kind} {waiter} would wait for it, and its sequence or dependencies "
        f"would put it behind a job that waits for that {kind}",
        field="sequence",
        hint=f"wait until that {kind} has ended, and then run `blixard retry --pipeline {job_id}`",
    )
