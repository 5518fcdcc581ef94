"""Pages for triggers, which start jobs in response to incoming webhooks."""

from __future__ import annotations

from blixard.domain.delivery import DeliverySource
from blixard.domain.trigger import Trigger
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.triggers import PutTriggerReply, PutTriggerRequest, RotateTriggerRequest
from blixard.server.api.http.response import Response
from blixard.server.dashboard.forms.job_fields import read_command
from blixard.server.dashboard.page_request import PageRequest, get_first, url_quote

MAX_DELIVERIES_SHOWN = 50
"""Number of deliveries shown on a trigger's page."""


async def show_all(request: PageRequest) -> Response:
    if not request.can(routes.TRIGGERS):
        return request.render("triggers.html", triggers=[], may_change=False)
    triggers = await request.call(routes.TRIGGERS)
    return request.render("triggers.html", may_change=True, triggers=triggers, sources=DeliverySource)


async def show(request: PageRequest) -> Response:
    name = request.parameters["trigger"]
    trigger = await request.call(routes.TRIGGER, trigger=name)
    deliveries = await request.call(routes.TRIGGER_DELIVERIES, trigger=name)
    return request.render(
        "trigger.html",
        trigger=trigger,
        address=request.url + trigger.path,
        deliveries=deliveries[:MAX_DELIVERIES_SHOWN],
    )


async def create(request: PageRequest) -> Response:
    """Store a new trigger that runs a command."""
    fields = await request.form()
    try:
        source = DeliverySource(get_first(fields, "source"))
    except ValueError:
        raise InvalidRequest("choose a source", field="source") from None
    spec = read_command(get_first(fields, "command"))
    events = tuple(get_first(fields, "events").replace(",", " ").split())
    body = PutTriggerRequest(trigger=Trigger(source=source, spec=spec, events=events))
    return _show_secret(
        request, await request.call(routes.PUT_TRIGGER, body, trigger=get_first(fields, "name").strip())
    )


def _show_secret(request: PageRequest, reply: PutTriggerReply) -> Response:
    if reply.secret is None:
        is_stripe = reply.trigger.source is DeliverySource.STRIPE
        message = (
            "Enter the signing secret that Stripe shows for this URL." if is_stripe else "The trigger is unchanged."
        )
        return request.redirect(f"triggers/{url_quote(reply.trigger.name)}", message)
    return request.show_secret(
        title=f"Trigger {reply.trigger.name}",
        secret=reply.secret,
        what="Enter this secret and the following URL in the sender's settings:",
        command=request.url + reply.trigger.path,
        back=f"triggers/{url_quote(reply.trigger.name)}",
    )


async def rotate(request: PageRequest) -> Response:
    """Rotate the secret, using the one from the form or generating a new one."""
    secret = get_first(await request.form(), "secret").strip() or None
    reply = await request.call(
        routes.ROTATE_TRIGGER, RotateTriggerRequest(secret=secret), trigger=request.parameters["trigger"]
    )
    if secret is None:
        return _show_secret(request, reply)
    return request.redirect(f"triggers/{url_quote(reply.trigger.name)}", "Secret saved.")


async def pause(request: PageRequest) -> Response:
    trigger = await request.call(routes.PAUSE_TRIGGER, trigger=request.parameters["trigger"])
    return request.redirect_back("triggers", f"{trigger.name!r} is paused.")


async def resume(request: PageRequest) -> Response:
    trigger = await request.call(routes.RESUME_TRIGGER, trigger=request.parameters["trigger"])
    return request.redirect_back("triggers", f"{trigger.name!r} was resumed.")


async def remove(request: PageRequest) -> Response:
    await request.call(routes.REMOVE_TRIGGER, trigger=request.parameters["trigger"])
    return request.redirect("triggers", "Trigger removed. Its jobs are kept.")
