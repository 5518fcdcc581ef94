"""`blixard audit` and `whoami`."""

from __future__ import annotations

import asyncio
import datetime as dt
import sys
from collections.abc import AsyncIterator
from typing import Annotated

import msgspec

from blixard.cli.interrupts import run_until_interrupted
from blixard.cli.output import format_time, print_json, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, examples, option
from blixard.cli.parsing.quantities import parse_seconds
from blixard.client.async_client import AsyncClient
from blixard.protocol.audit import MAX_LISTED, AuditEntry

app = CommandGroup()
POLL_SECONDS = 1.0
OWN_USER = "the server's user"


@app.command(
    help="Show a namespace's audit log, oldest first. By default, the last 100 entries are shown. Owners can read the "
    "whole server's log with `--namespace '*'`.\n\n"
    "Logging starts when the first token is created. Each entry is written before the change is made and cannot be "
    "edited. Submissions are not logged, because each job records its submitter.",
    epilog=examples("audit", "audit --since 7d", "--namespace '*' audit -f --json", "audit --after 1200 --json"),
    is_listing=True,
)
def audit(
    ctx: Context,
    follow: Annotated[bool, option("--follow", "-f", help="Stream new entries until interrupted.")] = False,
    since: Annotated[str | None, option(metavar="TIME", help="Show all entries newer than this age: 12h, 7d.")] = None,
    after: Annotated[
        int | None, option(metavar="NUMBER", min=0, help="Show all entries after this entry id (0 for the whole log).")
    ] = None,
    as_json: Annotated[bool, option("--json", help="Print one JSON object per entry.")] = False,
) -> int:
    oldest = None
    if since is not None:
        oldest = dt.datetime.now(dt.UTC) - dt.timedelta(seconds=parse_seconds(since, "--since"))

    async def show(client: AsyncClient) -> None:
        last = after or 0
        if after is None:
            recent = await _read_recent(client, oldest)
            last = recent[-1].number if recent else 0
            _print(recent, as_json=as_json, has_outcomes=True)
            if not (recent or follow or as_json) and sys.stdout.isatty():
                print_line("no entries; logging starts when the first token is created")
        if after is not None or follow:
            async for entries in _read_after(client, last, follow=follow):
                _print(entries, as_json=as_json, has_outcomes=False)

    ctx.obj.call(lambda client: run_until_interrupted(show(client), "audit"))
    return 0


async def _read_recent(client: AsyncClient, oldest: dt.datetime | None) -> list[AuditEntry]:
    """Return the newest entries, or all entries since ``oldest``, in chronological order."""
    if oldest is None:
        return (await client.audit())[::-1]
    found: list[AuditEntry] = []
    while page := await client.audit(before=found[-1].number if found else None, limit=MAX_LISTED):
        found += (entry for entry in page if entry.at >= oldest)
        if page[-1].at < oldest:
            break
    return found[::-1]


async def _read_after(client: AsyncClient, after: int, *, follow: bool) -> AsyncIterator[list[AuditEntry]]:
    while True:
        if entries := await client.audit(after=after, limit=MAX_LISTED):
            after = entries[-1].number
            yield entries
        elif follow:
            await asyncio.sleep(POLL_SECONDS)
        else:
            return


def _print(entries: list[AuditEntry], *, as_json: bool, has_outcomes: bool) -> None:
    """Print entries. With ``has_outcomes``, each shows its outcome, so text output omits the failure records."""
    for entry in entries:
        if as_json:
            print_line(msgspec.json.encode(entry).decode())
        elif entry.failed is None or not has_outcomes:
            print_line(_format_entry(entry))


def _format_entry(entry: AuditEntry) -> str:
    at = f"{entry.at.astimezone():%Y-%m-%d %H:%M:%S}" if sys.stdout.isatty() else format_time(entry.at)
    actor = entry.actor or (OWN_USER if entry.role else "unknown")
    fields = (
        at,
        actor,
        entry.role or "-",
        entry.namespace or "-",
        entry.action,
        entry.subject or "-",
        entry.address or "-",
    )
    return ("  " if sys.stdout.isatty() else "\t").join((*fields, entry.outcome))


@app.command(
    help="Show your identity, namespace and permissions on the server.",
    epilog=examples("whoami", "--namespace data whoami", "whoami --json"),
)
def whoami(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.whoami())
    if as_json:
        print_json(found)
        return 0
    roles_by_namespace = {found.namespace: found.role or ", ".join(found.scopes)} if found.namespace else found.roles
    for namespace, role in roles_by_namespace.items():
        print_line(f"{found.name or OWN_USER}\t{role}\t{namespace}")
    return 0
