"""`blixard events`."""

from __future__ import annotations

import shutil
import sys
from typing import Annotated

import msgspec

from blixard.cli.interrupts import run_until_interrupted
from blixard.cli.output import format_time, print_line, truncate_end
from blixard.cli.parsing.grammar import CommandGroup, Context, examples, option
from blixard.cli.parsing.job_ids import MapFilter, ScheduleFilter, resolve_id, resolve_map, suggest_schedule_filter
from blixard.client.async_client import AsyncClient
from blixard.domain.event import EventType
from blixard.domain.identifiers.short_ids import shorten_id
from blixard.domain.job_io.log import to_single_line
from blixard.protocol.events import EventFilter, StreamEvent

app = CommandGroup()


@app.command(
    help="Show the last 1,000 job events, or all events of one job. Use --sandboxes to include sandbox events.\n\n"
    "With -f, new events are streamed, even across server restarts. Each line starts with an event id, which you can "
    "pass to --after to resume.",
    epilog=examples(
        "events",
        "events -f --type failed",
        "events -f --json --after 1200",
        "events --job job_01jd…",
        "events -f --sandboxes",
    ),
    is_listing=True,
)
def events(
    ctx: Context,
    follow: Annotated[bool, option("--follow", "-f", help="Stream new events until interrupted.")] = False,
    after: Annotated[
        int | None, option(metavar="ID", min=0, help="Start after this event id (0 for all events).")
    ] = None,
    type_: Annotated[
        list[EventType] | None,
        option("--type", metavar="TYPE", help="Filter by event type, such as failed. Repeatable."),
    ] = None,
    job: Annotated[str | None, option(metavar="ID", help="Filter by job id (`last` for the newest job).")] = None,
    batch: MapFilter = None,
    name: Annotated[str | None, option(metavar="NAME", help="Filter by job name.")] = None,
    schedule: ScheduleFilter = None,
    sandboxes: Annotated[
        bool, option("--sandboxes", help="Include sandbox events, such as created, paused and ended.")
    ] = False,
    as_json: Annotated[bool, option("--json", help="Print one JSON object per event.")] = False,
) -> int:
    async def show(client: AsyncClient) -> None:
        where = EventFilter(
            job=None if job is None else await resolve_id(client, job),
            batch=await resolve_map(client, batch),
            name=name,
            schedule=schedule,
            types=tuple(type_ or ()),
            sandboxes=sandboxes,
        )
        if not (sandboxes or ctx.obj.quiet):
            await suggest_schedule_filter(client, name)
        async for event in client.stream_events(after=after, follow=follow, where=where):
            print_line(msgspec.json.encode(event).decode() if as_json else _format_event(event))

    ctx.obj.call(lambda client: run_until_interrupted(show(client), "events"))
    return 0


def _format_event(event: StreamEvent) -> str:
    if sys.stdout.isatty():
        when = f"{event.seq:>5}  {event.at.astimezone():%m-%d %H:%M:%S}  "
        what = (
            f"{when}{event.type:<9}  {shorten_id(event.job_id):<20}  "
            f"{event.name or '-'}{f' of {event.schedule}' if event.schedule else ''}"
        )
        width = shutil.get_terminal_size().columns - len(when)
        return f"{what}\n{' ' * len(when)}{truncate_end(to_single_line(event.reason), width)}" if event.reason else what
    fields = [str(event.seq), format_time(event.at), event.type, event.job_id, event.name or "-"]
    if event.worker:
        fields.append(f"on {event.worker}")
    if event.reason:
        fields.append(to_single_line(event.reason))
    return "\t".join(fields)
