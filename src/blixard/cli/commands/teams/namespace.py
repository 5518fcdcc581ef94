"""`blixard namespace add | list | set | remove`."""

from __future__ import annotations

import time
from typing import Annotated

from blixard.cli.output import format_time, note, print_json, print_line, print_list
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.protocol.namespaces import NamespaceView

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Manage namespaces, which isolate teams on one server.")
app.add_group(group, "namespace")
Name = Annotated[str, argument(metavar="NAME", help="Name of the namespace: lowercase letters, digits and hyphens.")]
POLL_SECONDS = 0.5
"""Polling interval while cancelled jobs are still stopping."""


@group.command(
    help="Create a namespace with its own jobs, schedules, limits, secrets, webhooks, tokens and files.\n\n"
    "On hosts shared between namespaces, its jobs cannot use minimal isolation, host files or the network, except as "
    "allowed by `blixard namespace set`. In `default`, only owners can then use minimal isolation or unlisted host "
    "files.",
    epilog=examples("namespace add data", "--namespace data token create ada --scope admin"),
)
def add(ctx: Context, name: Name, as_json: Json = False) -> int:
    invocation = ctx.obj
    created = invocation.call(lambda client: client.add_namespace(name))
    if as_json:
        print_json(created)
        return 0
    print_line(created.name)
    if not invocation.quiet:
        note(f"to grant access: `blixard --namespace {name} token create NAME --scope admin`")
    return 0


@group.command(name="list", help="List namespaces.", epilog=examples("namespace list", "namespace list --json"))
def list_namespaces(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.namespaces())
    print_list(
        found,
        ("NAME", "UNFINISHED", "HOST ACCESS", "CREATED"),
        [_format_row(each) for each in found],
        as_json=as_json,
    )
    return 0


def _format_row(namespace: NamespaceView) -> tuple[str, ...]:
    return (
        namespace.name,
        str(namespace.unfinished),
        "being removed" if namespace.is_closed else _describe(namespace),
        format_time(namespace.created_at),
    )


def _describe(namespace: NamespaceView) -> str:
    if not (namespace.is_restricted or namespace.is_guarded):
        return "everything"
    allowed = [*(f"read {path}" for path in namespace.read), *(f"write {path}" for path in namespace.write)]
    if namespace.is_guarded:
        return f"owners: everything; others: {', '.join([*allowed, 'reach any host'])}"
    return ", ".join([*allowed, *(f"reach {host}" for host in namespace.hosts)]) or "sandboxes only"


@group.command(
    name="set",
    help=(
        "Set the permissions of a namespace's jobs on shared hosts. Each option replaces its list, and an empty "
        "string clears it. Waiting jobs that need a revoked permission fail. Running jobs keep it until their "
        "attempt finishes."
    ),
    epilog=examples(
        "namespace set data --may-read /srv/data --may-reach 10.0.0.5:5432",
        "namespace set data --may-read ''",
        "namespace set default --restricted --dry-run",
    ),
)
def set_namespace(
    ctx: Context,
    name: Name,
    may_read: Annotated[
        list[str] | None, option(metavar="PATH", help="Allow read grants for exactly this path. Repeatable.")
    ] = None,
    may_write: Annotated[
        list[str] | None, option(metavar="PATH", help="Allow read and write grants for exactly this path. Repeatable.")
    ] = None,
    may_reach: Annotated[
        list[str] | None,
        option(metavar="HOST:PORT", help="Allow network grants for this host ('*' for the whole network). Repeatable."),
    ] = None,
    restricted: Annotated[
        bool, option("--restricted", help="Restrict the `default` namespace like any other.")
    ] = False,
    unrestricted: Annotated[
        bool,
        option(
            "--unrestricted", help="Give every submitter in `default` full host access, and thus all namespaces' data."
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        option("--dry-run", help="Report how many jobs from the past week would be rejected, without making changes."),
    ] = False,
    as_json: Json = False,
) -> int:
    if restricted and unrestricted:
        raise InvalidRequest("--restricted and --unrestricted are mutually exclusive", field="restricted")
    if not (restricted or unrestricted) and may_read is may_write is may_reach is None:
        raise InvalidRequest(
            "nothing to change", field="name", hint="see `blixard namespace set --help` for the options"
        )
    changed = ctx.obj.call(
        lambda client: client.set_namespace(
            name,
            restricted=restricted if restricted or unrestricted else None,
            read=_none_if_empty(may_read),
            write=_none_if_empty(may_write),
            hosts=_none_if_empty(may_reach),
            dry_run=dry_run,
        )
    )
    if as_json:
        print_json(changed)
        return 0
    print_line(f"{changed.name}\t{_describe(changed)}")
    if changed.refused:
        note(_describe_refused(changed))
    return 0


def _describe_refused(changed: NamespaceView) -> str:
    waiting = changed.refused_unfinished
    rest = f"; {waiting} of them are unfinished and will fail if a shared host claims them" if waiting else ""
    return f"{plural(changed.refused, 'job')} in the last week needed more access than this{rest}"


def _none_if_empty(values: list[str] | None) -> tuple[str, ...] | None:
    return None if values is None else tuple(value for value in values if value)


@group.command(
    help="Remove a namespace and all its data. Fails if it has unfinished jobs, unless you pass --cancel. If the "
    "command is interrupted, rerun it to resume.",
    epilog=examples("namespace remove data", "namespace remove data --cancel"),
)
def remove(
    ctx: Context,
    name: Name,
    cancel: Annotated[bool, option("--cancel", help="Cancel the namespace's unfinished jobs.")] = False,
    as_json: Json = False,
) -> int:
    jobs, is_done = 0, False
    while not is_done:
        step = ctx.obj.call(lambda client: client.remove_namespace(name, cancel=cancel))
        jobs, is_done = jobs + step.removed, step.done
        if not is_done and not step.removed:
            time.sleep(POLL_SECONDS)
    if as_json:
        print_json({"name": name, "jobs": jobs})
    else:
        print_line(f"{name}\tremoved, with {jobs} jobs")
    return 0
