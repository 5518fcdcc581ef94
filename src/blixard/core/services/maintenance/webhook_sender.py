"""Deliver events to webhooks in order and at least once, from a stored cursor.

A pass only starts delivery tasks and collects finished ones, so a receiver that hangs does not delay the others. The
cursor advances after the acknowledgement. If the process is killed in between, the message is sent again with the same
id. Each message has its own commit, because a crash would otherwise repeat several, and so break their order.
"""

from __future__ import annotations

import asyncio

import msgspec

from blixard.core.services.automation.webhooks import WebhookService
from blixard.core.services.changes import ChangeNotifier
from blixard.core.storage.repositories.events import EventRepository
from blixard.core.storage.repositories.webhooks import StoredWebhook, WebhookRepository
from blixard.domain.clock import Clock
from blixard.errors import BlixardError, ConfigError
from blixard.protocol.events import StreamEvent
from blixard.protocol.webhooks import DeliveryView
from blixard.telemetry import Logger

PAGE_SIZE = 200
BACKOFF_SECONDS = (1.0, 5.0, 30.0, 120.0, 600.0, 1800.0, 3600.0)
"""Backoff in seconds after each consecutive failure. The last value repeats, and up to 20% jitter is added."""
MAX_RETRY_AFTER_SECONDS = 24 * 3600.0
"""Upper bound on a receiver's ``Retry-After``."""
GIVE_UP_SECONDS = 3 * 24 * 3600.0
"""A webhook that fails for this long is marked dead."""
GONE = 410
KEY_WAIT_SECONDS = 10
"""Interval at which a webhook checks whether its encryption key is back."""


class WebhookSenderConfig(msgspec.Struct, frozen=True, kw_only=True):
    """``max_concurrency`` is the maximum number of concurrent deliveries."""

    max_concurrency: int = 16


class WebhookSender:
    def __init__(
        self,
        webhooks: WebhookRepository,
        service: WebhookService,
        events: EventRepository,
        changes: ChangeNotifier,
        clock: Clock,
        config: WebhookSenderConfig,
    ) -> None:
        self._webhooks = webhooks
        self._service = service
        self._events = events
        self._changes = changes
        self._clock = clock
        self._config = config
        self._tasks: dict[str, asyncio.Task[int]] = {}
        self._polled_at = 0
        self._log = Logger("webhooks")

    @property
    def active_count(self) -> int:
        """The number of webhooks with a delivery in progress."""
        return len(self._tasks)

    async def run_once(self) -> dict[str, int]:
        """Start due deliveries, and return the number of messages delivered since the last pass."""
        delivered = self._collect()
        self._polled_at = self._clock.now()
        capacity = self._config.max_concurrency - len(self._tasks)
        if capacity > 0:
            for webhook in await self._webhooks.list_due(self._polled_at, self._config.max_concurrency):
                if webhook.id not in self._tasks and len(self._tasks) < self._config.max_concurrency:
                    self._tasks[webhook.id] = asyncio.create_task(
                        self._send_pending(webhook), name=f"webhook {webhook.name}"
                    )
        return {"webhooks_delivered": delivered}

    async def run_if_unchanged(self) -> dict[str, int]:
        """Collect finished deliveries while the store has not changed."""
        return await self.run_once() if self._tasks else {}

    async def next_at(self) -> int | None:
        """Return the time of the next retry, or None if no webhook is backing off."""
        return await self._webhooks.next_at(self._polled_at)

    async def stop(self) -> None:
        """Cancel deliveries in progress, which the next sender repeats. Idempotent."""
        tasks = list(self._tasks.values())
        self._tasks.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def finish(self) -> int:
        """Wait for deliveries in progress, and return the number of messages delivered."""
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        return self._collect()

    def _collect(self) -> int:
        delivered = 0
        for key in [key for key, task in self._tasks.items() if task.done()]:
            task = self._tasks.pop(key)
            error = task.exception()
            if error is None:
                delivered += task.result()
            elif isinstance(error, BlixardError):
                self._log.warning("webhook delivery failed unexpectedly and will be retried", error=error.message)
            else:  # This is a bug, possibly triggered by one event. Keep serving the other webhooks.
                self._log.error("webhook delivery failed unexpectedly and will be retried", exc_info=error)
        return delivered

    async def _send_pending(self, webhook: StoredWebhook) -> int:
        """Send pending events in order until one fails, and return the number delivered."""
        delivered, cursor = 0, webhook.cursor
        while (page := await self._events.list_after(webhook.namespace, cursor, PAGE_SIZE)).position > cursor:
            for event in page.events:
                if not _matches(event, webhook):
                    continue
                if not await self._deliver(webhook, cursor, event):
                    return delivered
                delivered, cursor = delivered + 1, event.seq
                webhook = msgspec.structs.replace(webhook, attempt=0, failing_since=None)
            if page.position > cursor and not await self._webhooks.advance(
                webhook, cursor, page.position, None, now=self._clock.now()
            ):
                return delivered
            cursor = page.position
        return delivered

    async def _deliver(self, webhook: StoredWebhook, cursor: int, event: StreamEvent) -> bool:
        """Send one event and record the result. Return whether to continue with the next."""
        delivery, retry_after = await self._service.send_event(webhook, event)
        if delivery.is_good:
            is_current = await self._webhooks.advance(webhook, cursor, event.seq, delivery, now=self._clock.now())
            self._changes.wake_later()  # The write is silent, so that idle workers do not look for jobs each time.
            return is_current
        if await self._postpone_without_key(webhook):
            return False
        await self._webhooks.record_delivery(webhook.id, delivery)
        now = self._clock.now()
        since = webhook.failing_since if webhook.failing_since is not None else now
        is_dead = delivery.status == GONE or now - since >= GIVE_UP_SECONDS * 1e6
        await self._webhooks.record_failure(
            webhook,
            cursor,
            next_at=now + max(self._backoff(webhook.attempt), int(min(retry_after, MAX_RETRY_AFTER_SECONDS) * 1e6)),
            problem=_describe_failure(delivery),
            is_dead=is_dead,
            now=now,
        )
        self._log.warning(
            "webhook delivery failed", webhook=webhook.name, problem=_describe_failure(delivery), dead=is_dead
        )
        return False

    async def _postpone_without_key(self, webhook: StoredWebhook) -> bool:
        """Return whether the encryption key is missing. That is not the receiver's fault, so the webhook only waits."""
        try:
            await self._service.check_key(webhook)
        except ConfigError as error:
            await self._webhooks.postpone(webhook.id, self._clock.now() + KEY_WAIT_SECONDS * 1_000_000, error.message)
            return True
        return False

    def _backoff(self, failures: int) -> int:
        seconds = BACKOFF_SECONDS[min(failures, len(BACKOFF_SECONDS) - 1)]
        return int(seconds * (1 + self._clock.random() / 5) * 1e6)


def _describe_failure(delivery: DeliveryView) -> str:
    return delivery.error or f"answered {delivery.status}"


def _matches(event: StreamEvent, webhook: StoredWebhook) -> bool:
    return (
        event.type in webhook.types
        and webhook.job_name in (None, event.name)
        and webhook.schedule in (None, event.schedule)
    )
