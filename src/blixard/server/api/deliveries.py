"""The ``/in/{trigger}`` endpoint for incoming webhooks, which are authenticated by signature instead of by token."""

from __future__ import annotations

from http import HTTPStatus

from blixard.domain.rules.limits import MAX_DELIVERY_BYTES
from blixard.errors import LimitExceeded
from blixard.protocol import routes
from blixard.server.api.http.bodies import WrongMediaType, check_media_type, read_body
from blixard.server.api.http.headers import decode_headers
from blixard.server.api.http.response import Response, json_response
from blixard.server.api.operation import Endpoint, HttpCall

_MEDIA_HINT = "set the content type to application/json in the sender's webhook settings"
_SIZE_HINT = "send a smaller event, such as an id or URL that the job can use to fetch the data"


async def receive_delivery(call: HttpCall[bytes]) -> Response:
    """Respond with 202 and the job, or with 200 if the trigger ignores the event."""
    triggers, trigger_id = call.plane.triggers, call.parameters["trigger"]
    try:
        check_media_type(call.scope, (routes.JSON,))
        limit = min(MAX_DELIVERY_BYTES, call.context.request_limit)
        body = await read_body(call.scope, call.receive, limit, hint=_SIZE_HINT)
    except WrongMediaType as error:
        await triggers.count_rejection(trigger_id, HTTPStatus.UNSUPPORTED_MEDIA_TYPE, f"{error.message}; {_MEDIA_HINT}")
        raise WrongMediaType(error.message, hint=_MEDIA_HINT) from None
    except LimitExceeded as error:
        await triggers.count_rejection(trigger_id, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, error.message)
        raise
    headers = decode_headers(call.scope, "utf-8")  # A signature covers the message's id as UTF-8.
    reply = await triggers.deliver(trigger_id, headers, body)
    return json_response(reply, routes.DELIVER.status if reply.job else 200)


ENDPOINTS = (Endpoint(routes.DELIVER, receive_delivery),)
