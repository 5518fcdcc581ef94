"""Webhooks and the state of their deliveries."""

from __future__ import annotations

import datetime as dt

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.event import EventType
from blixard.protocol.webhooks import DeliveryView, WebhookState

_types_decoder = msgspec.json.Decoder(tuple[EventType, ...])


class StoredWebhook(msgspec.Struct, frozen=True, kw_only=True):
    """A stored webhook. ``secret`` is encrypted."""

    id: str
    namespace: str
    name: str
    url: str
    types: tuple[EventType, ...]
    job_name: str | None
    schedule: str | None
    secret: str
    state: WebhookState
    cursor: int
    attempt: int
    next_at: int
    failing_since: int | None
    delivered: int
    problem: str | None
    created_at: int
    untimed_until: int
    """The last event whose message id lacks its time, because it preceded the upgrade from release 0.5."""


def _webhook_from_row(row: Row) -> StoredWebhook:
    return StoredWebhook(
        id=as_text(row[0]),
        namespace=as_text(row[1]),
        name=as_text(row[2]),
        url=as_text(row[3]),
        types=_types_decoder.decode(as_text(row[4])),
        job_name=as_optional_text(row[5]),
        secret=as_text(row[6]),
        state=WebhookState(as_text(row[7])),
        cursor=as_int(row[8]),
        attempt=as_int(row[9]),
        next_at=as_int(row[10]),
        failing_since=as_optional_int(row[11]),
        delivered=as_int(row[12]),
        problem=as_optional_text(row[13]),
        created_at=as_int(row[14]),
        schedule=as_optional_text(row[15]),
        untimed_until=as_int(row[16]),
    )


def _delivery_from_row(row: Row) -> DeliveryView:
    return DeliveryView(
        message=as_text(row[0]),
        attempt=as_int(row[1]),
        at=dt.datetime.fromtimestamp(as_int(row[2]) / 1e6, tz=dt.UTC),
        status=as_optional_int(row[3]),
        error=as_optional_text(row[4]),
        seconds=float(row[5] or 0.0),
    )


class WebhookRepository(Repository):
    async def add(
        self,
        namespace: str,
        *,
        id: str,  # noqa: A002 -- matches the column name
        name: str,
        url: str,
        types: tuple[EventType, ...],
        job_name: str | None,
        schedule: str | None,
        secret: str,
        max_count: int,
        now: int,
    ) -> bool:
        """Store a webhook. Return False if its name is taken or there are ``max_count`` already."""
        params: Params = {
            "id": id,
            "namespace": namespace,
            "name": name,
            "url": url,
            "types": encode(types),
            "job_name": job_name,
            "schedule": schedule,
            "secret": secret,
            "most": max_count,
            "now": now,
        }
        return bool(await self._database.write(self._sql["add_webhook"], params))

    async def find(self, namespace: str, name: str) -> StoredWebhook | None:
        rows = await self._database.read(self._sql["find_webhook"], {"namespace": namespace, "name": name})
        return _webhook_from_row(rows[0]) if rows else None

    async def list_all(self, namespace: str) -> list[StoredWebhook]:
        rows = await self._database.read(self._sql["list_webhooks"], {"namespace": namespace})
        return [_webhook_from_row(row) for row in rows]

    async def list_due(self, now: int, limit: int) -> list[StoredWebhook]:
        """Return webhooks of all namespaces with events to send."""
        rows = await self._database.read(self._sql["list_due_webhooks"], {"now": now, "limit": limit})
        return [_webhook_from_row(row) for row in rows]

    async def next_at(self, now: int) -> int | None:
        """Return the earliest time after ``now`` at which a failed delivery is retried."""
        return as_optional_int((await self._database.read(self._sql["next_webhook_at"], {"now": now}))[0][0])

    async def remove(self, namespace: str, name: str) -> bool:
        return bool(await self._database.write(self._sql["remove_webhook"], {"namespace": namespace, "name": name}))

    async def resume(self, namespace: str, name: str, now: int) -> bool:
        params: Params = {"namespace": namespace, "name": name, "now": now}
        return bool(await self._database.write(self._sql["resume_webhook"], params))

    async def advance(
        self, webhook: StoredWebhook, cursor: int, position: int, delivery: DeliveryView | None, *, now: int
    ) -> bool:
        """Advance the webhook's cursor, and record the successful ``delivery`` in the same commit.

        Return False if another process has moved the cursor.
        """
        params: Params = {
            "id": webhook.id,
            "cursor": cursor,
            "position": position,
            "delivered": int(delivery is not None),
            "now": now,
        }
        writes = [(self._sql["advance_webhook"], params)]
        if delivery is not None:
            writes.append(self._build_delivery_write(webhook.id, delivery))
        return bool((await self._database.transaction(writes))[0])

    async def record_failure(
        self, webhook: StoredWebhook, cursor: int, *, next_at: int, problem: str, is_dead: bool, now: int
    ) -> bool:
        params: Params = {
            "id": webhook.id,
            "cursor": cursor,
            "next_at": next_at,
            "problem": problem,
            "is_dead": is_dead,
            "now": now,
        }
        return bool(await self._database.write(self._sql["fail_webhook"], params))

    async def postpone(self, webhook: str, next_at: int, problem: str) -> None:
        await self._database.write(
            self._sql["postpone_webhook"], {"id": webhook, "next_at": next_at, "problem": problem}
        )

    async def record_delivery(self, webhook: str, delivery: DeliveryView) -> None:
        await self._database.write(*self._build_delivery_write(webhook, delivery))

    def _build_delivery_write(self, webhook: str, delivery: DeliveryView) -> tuple[Statement, Params]:
        params: Params = {
            "webhook": webhook,
            "message": delivery.message,
            "attempt": delivery.attempt,
            "at": int(delivery.at.timestamp() * 1e6),
            "status": delivery.status,
            "error": delivery.error,
            "seconds": delivery.seconds,
        }
        return self._sql["add_delivery"], params

    async def deliveries(self, webhook: str, limit: int) -> list[DeliveryView]:
        rows = await self._database.read(self._sql["list_deliveries"], {"webhook": webhook, "limit": limit})
        return [_delivery_from_row(row) for row in rows]
