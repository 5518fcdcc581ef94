"""The webhooks API, ``client.webhooks``."""

from __future__ import annotations

from blixard.client.calls import BlockingGroup, Calls, blocking
from blixard.domain.identifiers.ids import check_id
from blixard.protocol import routes
from blixard.protocol.webhooks import AddWebhookReply, AddWebhookRequest, DeliveryView, WebhookView

WebhookList = list[WebhookView]
DeliveryList = list[DeliveryView]
"""These aliases are needed because a method below shadows ``list``."""


class WebhookCalls(Calls):
    """Manages webhooks. All methods except ``add`` and ``list`` can raise ``WebhookNotFound``."""

    async def add(self, request: AddWebhookRequest) -> AddWebhookReply:
        """Register a URL to receive future events. Raises ``Conflict`` or ``InvalidRequest``.

        The webhook's secret is returned only in this response.
        """
        return await self._link.call(routes.ADD_WEBHOOK, request, repeat=False)

    async def list(self) -> WebhookList:
        """Return all webhooks, without their secrets."""
        return await self._link.call(routes.WEBHOOKS)

    async def remove(self, name: str) -> None:
        """Delete a webhook."""
        await self._link.call(routes.REMOVE_WEBHOOK, repeat=False, webhook=_validate_name(name))

    async def test(self, name: str) -> DeliveryView:
        """Send a test message and return the outcome of its delivery."""
        return await self._link.call(routes.TEST_WEBHOOK, repeat=False, webhook=_validate_name(name))

    async def resume(self, name: str) -> WebhookView:
        """Reactivate a webhook that was disabled after failures, starting with its first undelivered event."""
        return await self._link.call(routes.RESUME_WEBHOOK, webhook=_validate_name(name))

    async def deliveries(self, name: str) -> DeliveryList:
        """Return a webhook's latest 100 deliveries, newest first."""
        return await self._link.call(routes.WEBHOOK_DELIVERIES, webhook=_validate_name(name))


class BlockingWebhooks(BlockingGroup):
    add = blocking(WebhookCalls.add)
    list = blocking(WebhookCalls.list)
    remove = blocking(WebhookCalls.remove)
    test = blocking(WebhookCalls.test)
    resume = blocking(WebhookCalls.resume)
    deliveries = blocking(WebhookCalls.deliveries)


def _validate_name(name: str) -> str:
    return check_id(name, field="name")
