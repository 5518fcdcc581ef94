"""Adding a webhook and sending its deliveries."""

from __future__ import annotations

import asyncio

from blixard.core.services.control_plane import ControlPlane
from blixard.protocol.webhooks import AddWebhookReply, AddWebhookRequest
from tests.conformance.services.worker import NAMESPACE
from tests.waiting import PATIENCE


async def add(plane: ControlPlane, url: str, name: str = "hook", **fields: object) -> AddWebhookReply:
    request = AddWebhookRequest(name=name, url=url)
    from msgspec.structs import replace

    return await plane.webhooks.add(NAMESPACE, replace(request, **fields))


async def send(plane: ControlPlane) -> int:
    """Let one pass send all that it can."""
    await plane.maintenance._sender.run_once()
    return await asyncio.wait_for(plane.maintenance._sender.finish(), PATIENCE)
