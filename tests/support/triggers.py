"""Signed deliveries to a trigger."""

from __future__ import annotations

from blixard.core.services.control_plane import ControlPlane
from blixard.domain.network.webhook import encode_secret, sign
from blixard.protocol.triggers import DeliveryReply

SECRET = encode_secret(b"k" * 32)


async def deliver(plane: ControlPlane, trigger: str, message: str, body: bytes = b'{"type":"paid"}') -> DeliveryReply:
    moment = plane.clock.now() // 1_000_000
    headers = {
        "webhook-id": message,
        "webhook-timestamp": str(moment),
        "webhook-signature": sign(SECRET, message, moment, body),
    }
    return await plane.triggers.deliver(trigger, headers, body)
