"""Creates, lists and tests webhooks. ``maintenance.webhook_sender`` sends their messages."""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets

import msgspec

from blixard.core.services.automation.webhook_transport import WebhookTransport
from blixard.core.services.guards.guarded_clock import get_system_clock
from blixard.core.services.views import check_page_limit, to_datetime, to_optional_datetime
from blixard.core.storage.repositories.schedules import ScheduleRepository
from blixard.core.storage.repositories.webhooks import StoredWebhook, WebhookRepository
from blixard.core.storage.sealing import KeySource
from blixard.domain.clock import Clock
from blixard.domain.event import SANDBOX_EVENT_TYPES
from blixard.domain.identifiers.ids import check_id, new_id
from blixard.domain.network.webhook import SECRET_BYTES, check_url, encode_secret, sign
from blixard.domain.rules.limits import MAX_WEBHOOKS
from blixard.domain.spec import check_text
from blixard.errors import ConfigError, Conflict, InvalidRequest, LimitExceeded, ScheduleNotFound, WebhookNotFound
from blixard.protocol.events import StreamEvent
from blixard.protocol.webhooks import AddWebhookReply, AddWebhookRequest, DeliveryView, WebhookView

DEFAULT_DELIVERY_LIMIT = 100
"""Number of deliveries retained per webhook."""
_encoder = msgspec.json.Encoder()


class WebhookService:
    def __init__(
        self,
        webhooks: WebhookRepository,
        schedules: ScheduleRepository,
        keys: KeySource,
        transport: WebhookTransport,
        clock: Clock,
        *,
        allow_private: bool,
    ) -> None:
        self._webhooks = webhooks
        self._schedules = schedules
        self._keys = keys
        self._transport = transport
        self._clock = clock
        self._allow_private = allow_private

    async def close(self) -> None:
        """Close all connections. Idempotent, and safe to call before first use."""
        await self._transport.close()

    async def add(self, namespace: str, request: AddWebhookRequest) -> AddWebhookReply:
        """Create a webhook that receives events from now on. Its secret is returned only once and stored encrypted.

        Raises ``Conflict`` if the name is taken, ``InvalidRequest``, ``LimitExceeded`` or ``ScheduleNotFound``.
        """
        check_id(request.name, field="name")
        check_url(request.url, allow_private=self._allow_private)
        if request.job_name is not None:
            check_text("job_name", request.job_name)
        if request.schedule is not None:
            check_id(request.schedule, field="schedule")
            if await self._schedules.find(namespace, request.schedule) is None:
                raise ScheduleNotFound(request.schedule)
        if not request.events:
            raise InvalidRequest(
                "at least one event type is required", field="events", hint="for example, completed and failed"
            )
        key = secrets.token_bytes(SECRET_BYTES)
        webhook_id = new_id("wh")
        ring = await asyncio.to_thread(self._keys.ring)
        sealed = await asyncio.to_thread(ring.seal, key, _encryption_context(webhook_id))
        added = await self._webhooks.add(
            namespace,
            id=webhook_id,
            name=request.name,
            url=request.url,
            types=tuple(dict.fromkeys(request.events)),
            job_name=request.job_name,
            schedule=request.schedule,
            secret=sealed,
            max_count=MAX_WEBHOOKS,
            now=self._clock.now(),
        )
        if not added:
            await self._raise_add_error(namespace, request.name)
        return AddWebhookReply(
            webhook=webhook_view(await self._find(namespace, request.name)), secret=encode_secret(key)
        )

    async def _raise_add_error(self, namespace: str, name: str) -> None:
        if await self._webhooks.find(namespace, name) is None:
            raise LimitExceeded(f"the limit of {MAX_WEBHOOKS} webhooks has been reached (MAX_WEBHOOKS)", field="name")
        raise Conflict(
            f"a webhook named {name!r} already exists", hint="choose another name, or remove the existing webhook"
        )

    async def webhooks(self, namespace: str) -> list[WebhookView]:
        """Return all webhooks without their secrets."""
        return [webhook_view(stored) for stored in await self._webhooks.list_all(namespace)]

    async def remove(self, namespace: str, name: str) -> None:
        """Remove a webhook. Raises ``WebhookNotFound``."""
        if not await self._webhooks.remove(namespace, check_id(name, field="name")):
            raise WebhookNotFound(name)

    async def resume(self, namespace: str, name: str) -> WebhookView:
        """Resume a dead webhook where it stopped, or skip the backoff after a failure. Raises ``WebhookNotFound``."""
        if not await self._webhooks.resume(namespace, check_id(name, field="name"), self._clock.now()):
            raise WebhookNotFound(name)
        return webhook_view(await self._find(namespace, name))

    async def deliveries(self, namespace: str, name: str, *, limit: int = DEFAULT_DELIVERY_LIMIT) -> list[DeliveryView]:
        """Return a webhook's newest deliveries, at most 100, newest first. Raises ``WebhookNotFound``."""
        check_page_limit(limit)
        return await self._webhooks.deliveries((await self._find(namespace, name)).id, limit)

    async def test(self, namespace: str, name: str) -> DeliveryView:
        """Send a ``test`` message now and record the delivery, without changing the webhook's state.

        Raises ``WebhookNotFound``.
        """
        found = await self._find(namespace, name)
        delivery, _ = await self.send(found, new_id("test"), "test", {"webhook": name}, attempt=1)
        await self._webhooks.record_delivery(found.id, delivery)
        return delivery

    async def check_key(self, webhook: StoredWebhook) -> None:
        """Raise ``ConfigError`` if this process lacks the key that the webhook's secret is encrypted with."""
        await asyncio.to_thread(self._keys.ring_for, webhook.secret)

    async def send_event(self, webhook: StoredWebhook, event: StreamEvent) -> tuple[DeliveryView, float]:
        """Send one event with ``send``. Retries use the same message id."""
        message = f"{webhook.id}.{event.seq}"
        if event.seq > webhook.untimed_until:  # A restored store gives the same positions to other events.
            message += f".{event.at:%Y%m%d%H%M%S%f}"
        kind = "sandbox" if event.type in SANDBOX_EVENT_TYPES else "job"
        return await self.send(
            webhook, message, f"{kind}.{event.type}", event, attempt=webhook.attempt + 1, at=event.at
        )

    async def send(
        self,
        webhook: StoredWebhook,
        message: str,
        kind: str,
        data: object,
        *,
        attempt: int,
        at: dt.datetime | None = None,
    ) -> tuple[DeliveryView, float]:
        """Post a signed message with the timestamp ``at``, which defaults to now.

        Return the delivery and the retry delay in seconds that the receiver requested.
        """
        now = get_system_clock(self._clock).now()
        body = _encoder.encode({"type": kind, "timestamp": at or to_datetime(now), "data": data})
        sealed = webhook.secret
        try:
            ring = self._keys.find_loaded(sealed) or await asyncio.to_thread(self._keys.ring_for, sealed)
            secret = encode_secret(ring.open(sealed, _encryption_context(webhook.id)))
        # This can happen after a restore without the key file. Report it as a failed delivery.
        except ConfigError as error:
            failure = DeliveryView(
                message=message, attempt=attempt, at=to_datetime(now), status=None, error=error.message, seconds=0.0
            )
            return failure, 0.0
        headers = {
            "content-type": "application/json",
            "user-agent": "Blixard",
            "webhook-id": message,
            "webhook-timestamp": str(now // 1_000_000),
            "webhook-signature": sign(secret, message, now // 1_000_000, body),
        }
        result = await self._transport.post(webhook.url, headers, body)
        delivery = DeliveryView(
            message=message,
            attempt=attempt,
            at=to_datetime(now),
            status=result.status,
            error=result.error,
            seconds=round(result.seconds, 3),
        )
        return delivery, result.retry_after

    async def _find(self, namespace: str, name: str) -> StoredWebhook:
        found = await self._webhooks.find(namespace, check_id(name, field="name"))
        if found is None:
            raise WebhookNotFound(name)
        return found


def webhook_view(stored: StoredWebhook) -> WebhookView:
    return WebhookView(
        name=stored.name,
        id=stored.id,
        url=stored.url,
        events=stored.types,
        job_name=stored.job_name,
        schedule=stored.schedule,
        state=stored.state,
        cursor=stored.cursor,
        delivered=stored.delivered,
        attempt=stored.attempt,
        problem=stored.problem,
        next_at=to_optional_datetime(stored.next_at or None),
        created_at=to_datetime(stored.created_at),
    )


def _encryption_context(webhook_id: str) -> str:
    return f"webhook:{webhook_id}"
