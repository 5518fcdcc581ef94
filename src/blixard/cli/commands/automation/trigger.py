"""`blixard trigger`: start jobs from incoming webhooks."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path
from typing import Annotated

from msgspec.structs import replace as changed

from blixard.cli.hidden_input import read_secret
from blixard.cli.invocation import Invocation
from blixard.cli.output import format_time, note, print_json, print_line, print_list, print_result
from blixard.cli.parsing.completion import complete_triggers
from blixard.cli.parsing.grammar import TAIL, CommandGroup, Context, Json, Shape, argument, examples, option
from blixard.cli.parsing.options import CliJobOptions, with_job_options
from blixard.cli.run.declaration import check_arguments
from blixard.cli.run.submission import prepare, store_definition, upload
from blixard.cli.run.target import parse_target
from blixard.cli.views.job_view import format_fields
from blixard.client.async_client import AsyncClient
from blixard.domain.delivery import DeliverySource
from blixard.domain.trigger import Trigger, check_trigger
from blixard.errors import InvalidRequest, Unavailable
from blixard.protocol.triggers import PutTriggerReply, TriggerView

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Run jobs on incoming webhooks from GitHub, GitLab, Stripe and others.")
app.add_group(group, "trigger")
Name = Annotated[str, argument(metavar="NAME", help="Name of the trigger.", autocompletion=complete_triggers)]
SecretFile = Annotated[
    Path | None,
    option(metavar="FILE", help="Read the sender's signing secret from this file (- for stdin or a prompt)."),
]


class AddedTrigger(PutTriggerReply, frozen=True, kw_only=True):
    """A trigger reply with ``address``, the webhook URL as seen from this host."""

    address: str


@group.command(
    shape=Shape.WORDS,
    help="Create a trigger and print the URL and secret to configure in the sender. Specify what to run after the "
    "name, as for `blixard run`. A function receives the event as its first argument; other programs read it as JSON "
    "from stdin.\n\n"
    "Use --replace to change an existing trigger while keeping its URL and secret.",
    epilog=examples(
        "trigger add deploy --from github --on push --where ref=refs/heads/main deploy.py:run",
        "trigger add paid --from stripe --on invoice.paid --signing-secret - -- ./book",
    ),
)
@with_job_options("at", "unique_key", "unique_scope", "unique_policy", "after", "after_failed", "after_ended")
def add(
    ctx: Context,
    trigger_name: Name,
    words: Annotated[
        list[str] | None,
        argument(metavar="TARGET", help="FILE.py:FUNCTION, FILE.py, FILE.wasm, or -- COMMAND."),
    ] = None,
    source: Annotated[
        DeliverySource | None,
        option("--from", metavar="SENDER", help="Sender: github, gitlab, stripe or standard."),
    ] = None,
    on: Annotated[
        list[str] | None, option(metavar="EVENT", help="Accept only these event types: push,release. Repeatable.")
    ] = None,
    where: Annotated[
        list[str] | None,
        option(
            metavar="FIELD=VALUE",
            help="Accept only events with this field value; * is a wildcard. Repeatable.",
        ),
    ] = None,
    signing_secret: SecretFile = None,
    replace: Annotated[bool, option("--replace", help="Replace an existing trigger with this name.")] = False,
    as_json: Json = False,
    *,
    options: CliJobOptions,
) -> int:
    invocation = ctx.obj
    if source is None:
        raise InvalidRequest(
            "--from is required: specify the sender of the webhooks",
            field="--from",
            hint=f"choose from {', '.join(DeliverySource)}",
        )
    target = parse_target(words or [], ctx.meta.get(TAIL))
    prepared = prepare(target, options, invocation)
    trigger = Trigger(source=source, spec=prepared.spec, events=tuple(on or ()), where=_parse_conditions(where or []))
    check_trigger(trigger)
    check_arguments(target, "each run of this trigger", "the event")
    for warning in () if invocation.quiet else trigger.find_warnings():
        note(warning)
    supplied = _read_secret(invocation, trigger_name, signing_secret)

    async def run_with_client(client: AsyncClient) -> PutTriggerReply:
        job = await upload(client, prepared, None)
        put = partial(client.triggers.put, trigger_name, secret=supplied, replace=replace)
        return await store_definition(
            client, prepared, lambda spec: put(changed(trigger, spec=spec, job=job)), replace=replace
        )

    reply = invocation.call(run_with_client)
    _print_trigger(invocation, reply, as_json=as_json)
    if source is DeliverySource.STRIPE and supplied is None and not reply.trigger.received and not invocation.quiet:
        note(
            "Stripe shows its signing secret after you register this URL; store it with: "
            f"blixard trigger rotate {trigger_name} --signing-secret -"
        )
    return 0


def _parse_conditions(supplied: list[str]) -> dict[str, tuple[str, ...]]:
    found: dict[str, tuple[str, ...]] = {}
    for item in supplied:
        field, equals, value = item.partition("=")
        if not equals or not field:
            raise InvalidRequest(
                f"--where: {item!r} is not FIELD=VALUE", field="--where", hint="for example --where ref=refs/heads/main"
            )
        found[field] = (*found.get(field, ()), value)
    return found


def _read_secret(invocation: Invocation, name: str, file: Path | None) -> str | None:
    if file is None:
        return None
    invocation.config.check_destination(f"the secret of {name}")
    return read_secret(f"Secret of {name}", None if file == Path("-") else file)


def _webhook_url(invocation: Invocation, path: str) -> str:
    """Return the webhook URL, based on the server's address as seen from this host."""
    server = invocation.config.settings.server
    if server.url:
        return server.url.split(",")[0].strip().rstrip("/") + path
    if invocation.is_served:
        with contextlib.suppress(Unavailable):  # Fall back to the configured address.
            return invocation.call(lambda client: client.health()).url + path
    host = f"[{server.host}]" if ":" in server.host else server.host
    return f"{'https' if server.tls_certificate else 'http'}://{host}:{server.port}{path}"


def _print_trigger(invocation: Invocation, reply: PutTriggerReply, *, as_json: bool) -> None:
    address = _webhook_url(invocation, reply.trigger.path)
    if as_json:
        print_json(AddedTrigger(trigger=reply.trigger, secret=reply.secret, address=address))
        return
    print_line(f"address\t{address}")
    if reply.secret is not None:
        print_line(f"secret\t{reply.secret}")
    if invocation.quiet:
        return
    if reply.secret is not None:
        note("the secret will not be shown again")
    if not invocation.is_remote:
        note("for remote senders, use an externally reachable host name")
    if not invocation.is_served:
        note("no server is running: deliveries are accepted only while `blixard serve` is running")


@group.command(name="list", help="List triggers by name.", epilog=examples("trigger list", "trigger list --json"))
def list_triggers(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.triggers.list())
    columns = ("NAME", "STATE", "FROM", "EVENTS", "RUNS", "STARTED", "PROBLEM")
    print_list(found, columns, [_format_row(view) for view in found], state="STATE", as_json=as_json)
    return 0


def _format_row(view: TriggerView) -> tuple[str, ...]:
    events = ",".join(view.events) or "all"
    problem = _format_problem(view) or (f"rejected {_format_rejections(view)}" if view.rejected else "-")
    return (view.name, view.state, view.source, events, view.spec.name, str(view.started), problem)


def _format_problem(view: TriggerView) -> str:
    if view.refused:
        last = f", the last at {format_time(view.refused_at)}" if view.refused_at else ""
        return f"{view.refused} refused in a row{last}: {view.fault}"
    return view.problem or ""


def _format_rejections(view: TriggerView) -> str:
    if view.rejected_at is None:
        return ""
    return f"{view.rejected}, the last at {format_time(view.rejected_at)}: {view.rejected_reason}"


@group.command(help="Show the details of a trigger, except its secret.", epilog=examples("trigger show deploy"))
def show(ctx: Context, name: Name, as_json: Json = False) -> int:
    invocation = ctx.obj
    view = invocation.call(lambda client: client.triggers.show(name))
    if as_json:
        print_json(view)
        return 0
    fields = (
        ("name", view.name),
        ("state", view.state),
        ("address", _webhook_url(invocation, view.path)),
        ("from", view.source),
        ("events", ", ".join(view.events) or "all"),
        ("where", ", ".join(f"{field}={' or '.join(values)}" for field, values in view.where.items())),
        ("runs", f"{view.spec.name}, queue {view.spec.queue}"),
        ("received", f"{view.received}, started {view.started}"),
        ("rejected", _format_rejections(view)),
        ("problem", _format_problem(view)),
    )
    print_line("\n".join(format_fields(fields)))
    return 0


@group.command(
    help=(
        "List recent deliveries, newest first, with the resulting job or the reason that no job was started. "
        "Requests with a bad signature, an oversized body or invalid JSON are only counted; see `trigger show`."
    ),
    epilog=examples("trigger deliveries deploy"),
)
def deliveries(ctx: Context, name: Name, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.triggers.deliveries(name))
    rows = [(each.id, format_time(each.at), each.type, each.outcome, each.job or each.reason or "-") for each in found]
    print_list(found, ("MESSAGE", "TIME", "TYPE", "OUTCOME", "JOB"), rows, as_json=as_json)
    return 0


@group.command(
    help="Rotate the secret and print the new one. The old secret remains valid for one day, so that you can update "
    "the sender.",
    epilog=examples("trigger rotate deploy", "trigger rotate paid --signing-secret - < secret.txt"),
)
def rotate(
    ctx: Context,
    name: Name,
    signing_secret: SecretFile = None,
    now: Annotated[bool, option("--now", help="Revoke the old secret immediately, for example after a leak.")] = False,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    supplied = _read_secret(invocation, name, signing_secret)
    _print_trigger(
        invocation,
        invocation.call(lambda client: client.triggers.rotate(name, secret=supplied, at_once=now)),
        as_json=as_json,
    )
    return 0


@group.command(
    help="Pause a trigger. Deliveries are accepted during the pause but never start jobs.",
    epilog=examples("trigger pause deploy"),
)
def pause(ctx: Context, name: Name, as_json: Json = False) -> int:
    view = ctx.obj.call(lambda client: client.triggers.pause(name))
    print_result(view, f"{view.name}\t{view.state}", as_json=as_json)
    return 0


@group.command(
    help="Resume a trigger for new deliveries. Earlier ones must be redelivered by the sender.",
    epilog=examples("trigger resume deploy"),
)
def resume(ctx: Context, name: Name, as_json: Json = False) -> int:
    view = ctx.obj.call(lambda client: client.triggers.resume(name))
    print_result(view, f"{view.name}\t{view.state}", as_json=as_json)
    return 0


@group.command(help="Remove a trigger. Its jobs are kept.", epilog=examples("trigger remove deploy"))
def remove(ctx: Context, name: Name) -> int:
    ctx.obj.call(lambda client: client.triggers.remove(name))
    print_line(f"{name}\tremoved")
    return 0
