"""`blixard webhook`: send events to other services."""

from __future__ import annotations

import shlex
from typing import Annotated
from urllib.parse import urlsplit

from blixard.cli.output import format_time, note, print_json, print_line, print_list, print_result
from blixard.cli.parsing.completion import complete_webhooks
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.job_ids import ScheduleFilter, explain_schedule
from blixard.client.async_client import AsyncClient
from blixard.domain.event import EventType
from blixard.errors import InvalidRequest
from blixard.protocol.webhooks import (
    DEFAULT_TYPES,
    AddWebhookReply,
    AddWebhookRequest,
    DeliveryView,
    WebhookState,
    WebhookView,
)

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Send events to other services as signed HTTP requests.")
app.add_group(group, "webhook")
Name = Annotated[str, argument(metavar="NAME", help="Name of the webhook.", autocompletion=complete_webhooks)]


@group.command(
    help="Create a webhook and print its signing secret (Standard Webhooks). The secret is shown only once.\n\n"
    "The server delivers new events in order and retries each until the receiver responds with 2xx. A webhook that "
    "fails for three days is marked dead until you run `webhook resume`.",
    epilog=examples(
        "webhook add https://example.com/hooks/blixard",
        "webhook add https://example.com/alarm --events failed --schedule nightly --name alarm",
    ),
)
def add(
    ctx: Context,
    url: Annotated[str, argument(metavar="URL", help="URL of the receiver.")],
    events: Annotated[
        str | None,
        option(metavar="TYPES", help="Comma-separated event types. Default: completed,failed,cancelled."),
    ] = None,
    name: Annotated[str | None, option(metavar="NAME", help="Name of the webhook. Default: the URL's host.")] = None,
    job_name: Annotated[str | None, option(metavar="NAME", help="Send only events for jobs with this name.")] = None,
    schedule: ScheduleFilter = None,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    request = AddWebhookRequest(
        name=name if name is not None else urlsplit(url).hostname or "webhook",
        url=url,
        events=DEFAULT_TYPES if events is None else _parse_event_types(events),
        job_name=job_name,
        schedule=schedule,
    )

    async def run_with_client(client: AsyncClient) -> AddWebhookReply:
        if (mistake := await explain_schedule(client, job_name)) is not None:
            hint = f"use --schedule {shlex.quote(str(job_name))} instead of --job-name"
            raise InvalidRequest(f"{mistake}; this webhook would receive no events", field="--job-name", hint=hint)
        return await client.webhooks.add(request)

    _print_added(invocation.call(run_with_client), as_json=as_json, quiet=invocation.quiet)
    return 0


def _print_added(reply: AddWebhookReply, *, as_json: bool, quiet: bool) -> None:
    if as_json:
        print_json(reply)
        return
    print_line(reply.secret)
    if not quiet:
        note(f"webhook {reply.webhook.name} for {', '.join(reply.webhook.events)}; the secret will not be shown again")


def _parse_event_types(text: str) -> tuple[EventType, ...]:
    found = []
    for item in text.split(","):
        try:
            found.append(EventType(item.strip()))
        except ValueError:
            raise InvalidRequest(
                f"--events: unknown event type {item.strip()!r}",
                field="--events",
                hint=f"choose from {', '.join(EventType)}",
            ) from None
    return tuple(found)


@group.command(name="list", help="List webhooks, without their secrets.", epilog=examples("webhook list --json"))
def list_webhooks(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.webhooks.list())
    columns = ("NAME", "STATE", "URL", "EVENTS", "DELIVERED", "PROBLEM")
    print_list(
        found,
        columns,
        list(map(_format_row, found)),
        state="STATE",
        order=(0, 1, 5, 2, 4, 3),
        as_json=as_json,
        empty="no webhooks; create one with `blixard webhook add URL`",
    )
    return 0


def _format_row(view: WebhookView) -> tuple[str, ...]:
    problem = view.problem or "-"
    if view.next_at is not None and view.state is WebhookState.ACTIVE:
        problem += f"; retrying at {format_time(view.next_at)}"
    return (view.name, view.state, view.url, ",".join(view.events), str(view.delivered), problem)


@group.command(help="Remove a webhook.", epilog=examples("webhook remove alarm"))
def remove(ctx: Context, name: Name) -> int:
    ctx.obj.call(lambda client: client.webhooks.remove(name))
    print_line(f"{name}\tremoved")
    return 0


@group.command(
    name="test",
    help="Send a test message and show the response. Exits with 1 if it is not accepted.",
    epilog=examples("webhook test alarm"),
)
def send_test(ctx: Context, name: Name, as_json: Json = False) -> int:
    delivery = ctx.obj.call(lambda client: client.webhooks.test(name))
    print_result(delivery, "\t".join(_delivery_row(delivery)), as_json=as_json)
    return 0 if delivery.is_good else 1


@group.command(
    help="Resume a dead webhook where it stopped. A webhook that is waiting to retry is retried immediately.",
    epilog=examples("webhook resume alarm"),
)
def resume(ctx: Context, name: Name, as_json: Json = False) -> int:
    view = ctx.obj.call(lambda client: client.webhooks.resume(name))
    print_result(view, f"{view.name}\t{view.state}", as_json=as_json)
    return 0


@group.command(help="List the last 100 deliveries, newest first.", epilog=examples("webhook deliveries alarm"))
def deliveries(ctx: Context, name: Name, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.webhooks.deliveries(name))
    print_list(
        found,
        ("MESSAGE", "TIME", "ATTEMPT", "STATUS", "PROBLEM"),
        [_delivery_row(each) for each in found],
        as_json=as_json,
        empty=f"{name} has no deliveries yet; run `blixard webhook test {name}` to send a test message",
    )
    return 0


def _delivery_row(delivery: DeliveryView) -> tuple[str, ...]:
    status = "-" if delivery.status is None else str(delivery.status)
    return (delivery.message, format_time(delivery.at), str(delivery.attempt), status, delivery.error or "-")
