"""Actions for webhooks, which send events to other services."""

from __future__ import annotations

from blixard.protocol import routes
from blixard.protocol.webhooks import AddWebhookRequest
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest, get_first


async def add(request: PageRequest) -> Response:
    fields = await request.form()
    body = AddWebhookRequest(
        name=get_first(fields, "name").strip(),
        url=get_first(fields, "url").strip(),
        job_name=get_first(fields, "job_name").strip() or None,
        schedule=get_first(fields, "schedule").strip() or None,
    )
    reply = await request.call(routes.ADD_WEBHOOK, body)
    return request.show_secret(
        title=f"Webhook {reply.webhook.name}",
        secret=reply.secret,
        what="The receiver uses this secret to verify the signature of each delivery.",
        command="",
        back="settings",
    )


async def test(request: PageRequest) -> Response:
    delivery = await request.call(routes.TEST_WEBHOOK, webhook=request.parameters["webhook"])
    message = (
        f"The receiver responded with status {delivery.status}."
        if delivery.status
        else f"No response: {delivery.error}"
    )
    return request.redirect(
        "settings", message if delivery.is_good else f"The test failed. {message}", has_failed=not delivery.is_good
    )


async def resume(request: PageRequest) -> Response:
    webhook = await request.call(routes.RESUME_WEBHOOK, webhook=request.parameters["webhook"])
    return request.redirect("settings", f"{webhook.name!r} has been resumed.")


async def remove(request: PageRequest) -> Response:
    await request.call(routes.REMOVE_WEBHOOK, webhook=request.parameters["webhook"])
    return request.redirect("settings", "Webhook removed.")
