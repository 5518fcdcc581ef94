"""Namespace quotas and their usage."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from blixard.core.storage.database import Params, Statement
from blixard.core.storage.repositories.rows import as_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.job_limits import LimitRule, token_bucket
from blixard.domain.quota import NO_RATE, Quota, Use, iter_limits, job_usage
from blixard.domain.rules.limits import MIB
from blixard.errors import ConstraintFailed

Write = tuple[Statement, Params]
_QUOTA_CONSTRAINT = "quota_has_room"
"""Name of the constraint that a submission over quota violates."""
_quota_decoder = msgspec.json.Decoder(Quota)
_used_decoder = msgspec.json.Decoder(tuple[float, float, int])


class QuotaState(msgspec.Struct, frozen=True, kw_only=True):
    namespace: str
    quota: Quota
    used: Use


def is_quota_violation(error: ConstraintFailed) -> bool:
    """Return whether a commit failed because it would have exceeded a quota."""
    return _QUOTA_CONSTRAINT in str(error)


class QuotaRepository(Repository):
    async def set(self, namespace: str, changes: Quota, now: int) -> bool:
        """Change the limits that are not None; 0 removes one. Return whether the namespace exists."""
        encoded = encode({name: None if amount in {0, NO_RATE} else amount for name, amount in iter_limits(changes)})
        params: Params = {"namespace": namespace, "changes": encoded, "now": now}
        rescaling = await self._build_rescaling(namespace, changes.submissions, now) if changes.submissions else []
        counts = await self._database.transaction([*rescaling, (self._sql["set_quota"], params)])
        return counts[-1] > 0

    async def _build_rescaling(self, namespace: str, rate: str, now: int) -> list[Write]:
        """Build the writes that apply a new rate to the submissions that are not paid off yet."""
        rows = await self._database.read(self._sql["find_submission_rate"], {"namespace": namespace})
        if not rows:
            return []
        old_rate = as_text(rows[0][0])
        bucket = token_bucket(LimitRule(rate=None if rate == NO_RATE else rate))
        params: Params = {
            "namespace": namespace,
            "old_rate": old_rate,
            "old_interval": token_bucket(LimitRule(rate=old_rate)).interval,
            "interval": bucket.interval,
            "burst": bucket.burst,
            "now": now,
        }
        return [(self._sql["rescale_quota"], params)]

    async def list_states(self, unsized_mb: int, namespace: str = "") -> list[QuotaState]:
        """Return the quota and usage of one namespace, or of all if ``namespace`` is empty."""
        params: Params = {"namespace": namespace, "unsized_mb": unsized_mb}
        found = []
        for row in await self._database.read(self._sql["list_quotas"], params):
            cpus, memory_mb, running = _used_decoder.decode(as_text(row[2]))
            stored_mb = -(-as_int(row[3]) // MIB)
            used = Use(cpus=round(cpus, 6), memory_mb=int(memory_mb), running=running, storage_mb=stored_mb)
            found.append(QuotaState(namespace=as_text(row[0]), quota=_quota_decoder.decode(as_text(row[1])), used=used))
        return found

    def charge(self, namespace: str, submissions: str | None, count: int, size: int, now: int) -> Write:
        """Build the write that charges ``count`` jobs totaling ``size`` bytes to the quota.

        Run it after the writes that add the jobs. It fails if the quota is exceeded; see ``is_quota_violation``.
        """
        bucket = token_bucket(LimitRule(rate=submissions))
        params: Params = {
            "namespace": namespace,
            "interval": bucket.interval,
            "burst": bucket.burst,
            "count": count,
            "bytes": size,
            "now": now,
        }
        return self._sql["charge_quota"], params

    async def get_submission_usage(self, namespace: str) -> tuple[int, int, int]:
        """Return the number of waiting jobs, when the submission bucket is full again, and the bytes stored."""
        rows = await self._database.read(self._sql["find_charges"], {"namespace": namespace})
        return (as_int(rows[0][0]), as_int(rows[0][1]), as_int(rows[0][2])) if rows else (0, 0, 0)

    async def list_storage_limited(self) -> list[str]:
        """Return the namespaces that have a storage quota."""
        return first_column(await self._database.read(self._sql["list_storage_quotas"]))

    async def list_unsized_blobs(self, namespace: str, limit: int) -> list[str]:
        """Return the digests of blobs whose size has not been recorded by ``add_sizes``."""
        return first_column(
            await self._database.read(self._sql["find_unsized_blobs"], {"namespace": namespace, "limit": limit})
        )

    async def add_sizes(self, sizes: Mapping[str, int]) -> None:
        await self._database.write(self._sql["add_blob_sizes"], {"sizes": encode(list(sizes.items()))})

    async def blob_bytes(self, namespace: str) -> int:
        """Return the total recorded size of a namespace's blobs."""
        return as_int((await self._database.read(self._sql["sum_blobs"], {"namespace": namespace}))[0][0])

    async def job_bytes(self, namespace: str, after: str, limit: int) -> tuple[int, str | None]:
        """Sum the argument and result sizes of the next ``limit`` jobs. Also return the last id, or None at the end."""
        params: Params = {"namespace": namespace, "after": after, "limit": limit}
        ((size, last),) = await self._database.read(self._sql["sum_jobs"], params)
        return as_int(size), None if last is None else as_text(last)

    async def record_storage(self, namespace: str, size: int) -> None:
        await self._database.write(self._sql["note_stored"], {"namespace": namespace, "stored": size})

    async def delete_unused_sizes(self, limit: int) -> int:
        """Delete the size records of unreferenced blobs, and return how many."""
        unused = first_column(await self._database.read(self._sql["find_unused_sizes"], {"limit": limit}))
        if unused:
            await self._database.write(self._sql["delete_blob_sizes"], {"digests": encode(unused)})
        return len(unused)

    async def list_running_jobs(self, namespace: str, unsized_mb: int, limit: int) -> list[tuple[str, Use]]:
        """Return up to ``limit`` running jobs with their resource usage, longest-running first."""
        params: Params = {"namespace": namespace, "limit": limit}
        rows = await self._database.read(self._sql["list_quota_holders"], params)
        return [(as_text(row[0]), job_usage(float(row[1] or 0), as_int(row[2]), unsized_mb)) for row in rows]
