"""The audit log. Entries are never modified, and are deleted only when their retention period ends."""

from __future__ import annotations

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_optional_text, as_text
from blixard.core.storage.statements import Repository
from blixard.domain.audit import AuditRecord


def _entry_from_row(row: Row) -> AuditRecord:
    return AuditRecord(
        seq=as_int(row[0]),
        at=as_int(row[1]),
        namespace=as_text(row[2]),
        actor=as_text(row[3]),
        token=as_optional_text(row[4]),
        role=as_text(row[5]),
        action=as_text(row[6]),
        subject=as_text(row[7]),
        address=as_text(row[8]),
        problem=as_optional_text(row[9]),
        failed=as_optional_int(row[10]),
    )


class AuditRepository(Repository):
    async def add(self, entry: AuditRecord, kept_until: int) -> int:
        """Store an entry and return its number."""
        values = msgspec.structs.asdict(entry)
        del values["seq"]
        params: Params = {**values, "kept_until": kept_until}
        return as_int((await self._database.write(self._sql["enter_audit"], params))[0][0])

    async def list_after(self, namespace: str | None, since: int, after: int, limit: int) -> list[AuditRecord]:
        """Return the next entries, oldest first. If ``namespace`` is None, list all and ignore ``since``."""
        if namespace is None:
            return await self._list("list_audit_behind", {"after": after, "limit": limit})
        params: Params = {"namespace": namespace, "since": since, "after": after, "limit": limit}
        return await self._list("list_audit_of_namespace_behind", params)

    async def list_before(self, namespace: str | None, since: int, before: int, limit: int) -> list[AuditRecord]:
        """Return the entries numbered below ``list_before``, newest first."""
        if namespace is None:
            return await self._list("list_audit_before", {"before": before, "limit": limit})
        params: Params = {"namespace": namespace, "since": since, "before": before, "limit": limit}
        return await self._list("list_audit_of_namespace_before", params)

    async def _list(self, statement: str, params: Params) -> list[AuditRecord]:
        return [_entry_from_row(row) for row in await self._database.read(self._sql[statement], params)]

    async def delete_old(self, now: int, limit: int) -> int:
        """Delete up to ``limit`` expired entries, and return how many."""
        return len(await self._database.write(self._sql["delete_old_audit"], {"now": now, "limit": limit}))
