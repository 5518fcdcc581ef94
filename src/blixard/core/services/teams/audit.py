"""The audit log, which records each request and its caller before the request is carried out."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import msgspec

from blixard.core.services.retention import RetentionPeriods
from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.all import Repositories
from blixard.domain.audit import AuditRecord
from blixard.domain.clock import Clock
from blixard.domain.rules.namespaces import ALL_NAMESPACES, is_default
from blixard.errors import InvalidRequest
from blixard.protocol.audit import AuditEntry
from blixard.telemetry import Logger

_log = Logger("blixard.audit")
NEWEST = 1 << 53
BATCH_SIZE = 1_000
"""Maximum number of entries deleted per call."""


class AuditService:
    def __init__(
        self, repositories: Repositories, clock: Clock, retention: RetentionPeriods, copy_path: Path | None
    ) -> None:
        """Create the service.

        The retention period applies to new entries; existing entries keep their original expiry. Each entry is
        also appended to the file ``copy_path``, which is reopened for every write so that it can be rotated.
        """
        self._copy_path = copy_path
        self._repositories = repositories
        self._clock = clock
        self._retention = retention

    async def record(self, entry: AuditRecord) -> AuditRecord:
        """Store an entry with the current time, and return it with its sequence number."""
        entry = msgspec.structs.replace(entry, at=self._clock.now())
        periods = await self._retention.load(local=True)
        seq = await self._repositories.audit.add(entry, entry.at + int(periods["audit_retention"] * 1e6))
        entry = msgspec.structs.replace(entry, seq=seq)
        if self._copy_path is not None:
            try:
                await asyncio.to_thread(_append, self._copy_path, msgspec.json.encode(_entry_view(entry)) + b"\n")
            except OSError as error:  # not fatal: the entry is already in the store
                _log.warning("could not copy an entry to the audit file", number=seq, reason=str(error))
        return entry

    async def delete_expired(self) -> dict[str, int]:
        """Delete entries that had expired by the time of the newest entry, oldest first."""
        return {"audit": await self._repositories.audit.delete_old(self._clock.now(), BATCH_SIZE)}

    async def entries(
        self, namespace: str, *, after: int | None = None, before: int | None = None, limit: int = 100
    ) -> list[AuditEntry]:
        """Return the entries of a namespace, or of all namespaces for ``*``. See ``AuditQuery``."""
        if after is not None and before is not None:
            raise InvalidRequest("after and before are mutually exclusive", field="before")
        selected, since = None if namespace == ALL_NAMESPACES else namespace, 0
        if selected is not None and not is_default(selected):  # `default` has no row until it is first changed
            known = await self._repositories.namespaces.find(selected)
            # Only owners see the entries of a deleted namespace with the same name.
            since = 0 if known is None else known.created_at
        stored = self._repositories.audit
        if after is not None:
            found = await stored.list_after(selected, since, after, limit)
        else:
            found = await stored.list_before(selected, since, NEWEST if before is None else before, limit)
        return [_entry_view(entry) for entry in found]


def _append(path: Path, line: bytes) -> None:
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(line)


def _entry_view(entry: AuditRecord) -> AuditEntry:
    return AuditEntry(
        number=entry.seq,
        at=to_datetime(entry.at),
        actor=entry.actor,
        token=entry.token,
        role=entry.role,
        namespace=entry.namespace,
        action=entry.action,
        subject=entry.subject,
        address=entry.address,
        outcome=entry.problem or "ok",
        failed=entry.failed,
    )
