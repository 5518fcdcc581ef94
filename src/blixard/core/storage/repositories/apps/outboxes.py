"""Reports about the outboxes of installed apps."""

from __future__ import annotations

import msgspec

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.protocol.jobs.apps import OutboxReport


class OutboxRepository(Repository):
    async def put(self, namespace: str, report: OutboxReport, *, now: int, since: int, max_count: int) -> None:
        """Store a report, and delete those that are older than ``since`` or not among the newest ``max_count``."""
        row: Params = {
            "namespace": namespace,
            "app": report.app,
            "name": report.name,
            "now": now,
            "body": encode(report),
        }
        bounds: Params = {"namespace": namespace, "since": since, "max_count": max_count}
        await self._database.transaction([(self._sql["put_outbox"], row), (self._sql["trim_outboxes"], bounds)])

    async def list_since(self, namespace: str, since: int) -> list[tuple[OutboxReport, int]]:
        """Return each recent report with its time."""
        rows = await self._database.read(self._sql["list_outboxes"], {"namespace": namespace, "since": since})
        return [(msgspec.json.decode(as_text(body), type=OutboxReport), as_int(at)) for body, at in rows]

    async def remove(self, namespace: str, app: str) -> None:
        await self._database.write(self._sql["remove_outboxes"], {"namespace": namespace, "app": app})
