"""Triggers and their deliveries. A delivery and its job are stored in one transaction."""

from __future__ import annotations

import datetime as dt

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_optional_text, as_text, encode
from blixard.core.storage.slices import map_in_turns
from blixard.core.storage.statements import Repository
from blixard.domain.delivery import DeliverySource
from blixard.domain.trigger import DeliveryOutcome, Trigger

_decoder = msgspec.json.Decoder(Trigger)


class StoredTrigger(msgspec.Struct, frozen=True, kw_only=True):
    """A stored trigger. ``body`` is JSON. Both secrets are encrypted; ``old_secret`` is None once it expires."""

    id: str
    namespace: str
    name: str
    source: DeliverySource
    body: str
    secret: str
    old_secret: str | None = None
    is_paused: bool = False
    received: int = 0
    started: int = 0
    refused: int = 0
    refused_at: int | None = None
    fault: str | None = None
    problem: str | None = None
    rejected: int = 0
    rejected_at: int | None = None
    rejected_reason: str | None = None
    created_at: int
    updated_at: int
    actor: int | None = None
    """The actor id recorded in the jobs that this trigger starts."""

    @property
    def trigger(self) -> Trigger:
        return _decoder.decode(self.body)


class StoredDelivery(msgspec.Struct, frozen=True, kw_only=True):
    """An authenticated message received by a trigger. ``id`` is assigned by the sender."""

    id: str
    type: str
    at: dt.datetime
    outcome: DeliveryOutcome
    reason: str | None


def _trigger_from_row(row: Row) -> StoredTrigger:
    return StoredTrigger(
        id=as_text(row[0]),
        namespace=as_text(row[1]),
        name=as_text(row[2]),
        source=DeliverySource(as_text(row[3])),
        body=as_text(row[4]),
        secret=as_text(row[5]),
        old_secret=as_optional_text(row[6]),
        is_paused=bool(row[7]),
        received=as_int(row[8]),
        started=as_int(row[9]),
        refused=as_int(row[10]),
        refused_at=as_optional_int(row[11]),
        fault=as_optional_text(row[12]),
        problem=as_optional_text(row[13]),
        created_at=as_int(row[14]),
        updated_at=as_int(row[15]),
        actor=as_optional_int(row[16]),
        rejected=as_int(row[17]),
        rejected_at=as_optional_int(row[18]),
        rejected_reason=as_optional_text(row[19]),
    )


def _delivery_from_row(row: Row) -> StoredDelivery:
    return StoredDelivery(
        id=as_text(row[0]),
        type=as_text(row[1]),
        at=dt.datetime.fromtimestamp(as_int(row[2]) / 1e6, tz=dt.UTC),
        outcome=DeliveryOutcome(as_text(row[3])),
        reason=as_optional_text(row[4]),
    )


class TriggerRepository(Repository):
    async def add(self, new: StoredTrigger, max_count: int) -> bool:
        """Store a trigger. Return False if its name is taken or there are ``max_count`` already."""
        params: Params = {
            "id": new.id,
            "namespace": new.namespace,
            "name": new.name,
            "source": new.source.value,
            "body": new.body,
            "secret": new.secret,
            "most": max_count,
            "now": new.created_at,
        }
        return bool(await self._database.write(self._sql["add_trigger"], params))

    async def update(self, trigger_id: str, trigger: Trigger, now: int) -> bool:
        params: Params = {"id": trigger_id, "body": encode(trigger), "now": now}
        return bool(await self._database.write(self._sql["change_trigger"], params))

    async def rotate(self, trigger_id: str, secret: str, *, old_until: int, now: int) -> bool:
        params: Params = {"id": trigger_id, "secret": secret, "old_until": old_until, "now": now}
        return bool(await self._database.write(self._sql["rotate_trigger"], params))

    async def pause(self, namespace: str, name: str, now: int, *, is_paused: bool) -> bool:
        params: Params = {"namespace": namespace, "name": name, "is_paused": is_paused, "now": now}
        return bool(await self._database.write(self._sql["pause_trigger"], params))

    async def remove(self, namespace: str, name: str) -> bool:
        return bool(await self._database.write(self._sql["remove_trigger"], {"namespace": namespace, "name": name}))

    async def find(self, namespace: str, name: str, now: int) -> StoredTrigger | None:
        params: Params = {"namespace": namespace, "name": name, "now": now}
        rows = await self._database.read(self._sql["find_trigger"], params)
        return _trigger_from_row(rows[0]) if rows else None

    async def find_by_id(self, trigger_id: str, now: int) -> StoredTrigger | None:
        rows = await self._database.read(self._sql["find_trigger_by_id"], {"id": trigger_id, "now": now})
        return _trigger_from_row(rows[0]) if rows else None

    async def list_all(self, namespace: str, now: int) -> list[StoredTrigger]:
        rows = await self._database.read(self._sql["list_triggers"], {"namespace": namespace, "now": now})
        return await map_in_turns(_trigger_from_row, rows)

    async def list_failing(self, namespace: str, min_failures: int) -> list[StoredTrigger]:
        """Return active triggers whose last job was rejected or whose last ``min_failures`` messages were refused."""
        params: Params = {"namespace": namespace, "fewest": min_failures, "now": 0}
        rows = await self._database.read(self._sql["list_failing_triggers"], params)
        return [_trigger_from_row(row) for row in rows]

    async def list_rejecting(self, namespace: str, since: int) -> list[StoredTrigger]:
        """Return the triggers that rejected a message after ``since``, unless the sender has evidently been fixed."""
        params: Params = {"namespace": namespace, "since": since, "now": 0}
        return [
            _trigger_from_row(row) for row in await self._database.read(self._sql["list_rejecting_triggers"], params)
        ]

    async def bind_body(self, trigger_id: str, digest: str, kind: str, delivery: str, now: int) -> tuple[str, str]:
        """Record a body's digest, and return the event type and delivery id with which it first arrived."""
        params: Params = {"id": trigger_id, "digest": digest, "type": kind, "delivery": delivery, "now": now}
        rows = await self._database.write(self._sql["bind_trigger_body"], params)
        return (as_text(rows[0][0]), as_text(rows[0][1])) if rows else (kind, delivery)

    def build_delivery_write(
        self, trigger_id: str, delivery: str, kind: str, outcome: DeliveryOutcome, reason: str | None, now: int
    ) -> tuple[Statement, Params]:
        """Build the write that records a delivery.

        It raises ``ConstraintFailed`` if the message has already started a job or the trigger no longer exists.
        """
        return self._sql["add_trigger_delivery"], {
            "id": trigger_id,
            "delivery": delivery,
            "type": kind,
            "outcome": outcome.value,
            "reason": reason,
            "now": now,
        }

    async def apply(self, write: tuple[Statement, Params]) -> None:
        await self._database.write(*write)

    async def has_started(self, trigger_id: str, delivery: str) -> bool:
        """Return whether a message has started a job."""
        params: Params = {"id": trigger_id, "delivery": delivery}
        return bool((await self._database.read(self._sql["has_trigger_delivery"], params))[0][0])

    async def deliveries(self, trigger_id: str, limit: int) -> list[StoredDelivery]:
        rows = await self._database.read(self._sql["list_trigger_deliveries"], {"id": trigger_id, "limit": limit})
        return [_delivery_from_row(row) for row in rows]

    async def record_auth_failures(self, trigger_id: str, count: int, at: int, fault: str) -> None:
        params: Params = {"id": trigger_id, "count": count, "at": at, "fault": fault}
        await self._database.write(self._sql["note_trigger_refusals"], params)

    async def record_rejections(self, trigger_id: str, count: int, at: int, status: int, reason: str) -> None:
        params: Params = {"id": trigger_id, "count": count, "at": at, "status": status, "reason": reason}
        await self._database.write(self._sql["note_trigger_rejections"], params)
