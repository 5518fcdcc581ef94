"""`blixard schedule`: jobs that run on a schedule."""

from __future__ import annotations

import datetime as dt
import shlex
import sys
from functools import partial
from typing import Annotated
from zoneinfo import ZoneInfo
lazy import importlib
lazy import traceback
lazy from pathlib import Path

from msgspec.structs import replace as changed

from blixard.cli.invocation import Invocation
from blixard.cli.output import format_time, note, print_json, print_line, print_list, print_result
from blixard.cli.parsing.completion import complete_schedules
from blixard.cli.parsing.grammar import TAIL, CommandGroup, Context, Json, Shape, argument, examples, option
from blixard.cli.parsing.options import CliJobOptions, with_job_options
from blixard.cli.parsing.quantities import parse_age_or_time, parse_seconds
from blixard.cli.run.declaration import check_arguments
from blixard.cli.run.missing_sandbox import warn_missing_sandbox
from blixard.cli.run.schedule_copies import describe_changed_files, find_origin
from blixard.cli.run.submission import prepare, store_definition, upload
from blixard.cli.run.target import parse_target
from blixard.cli.views.job_view import format_fields
from blixard.client.async_client import AsyncClient
from blixard.domain.job_io.log import to_single_line
from blixard.domain.schedule import (
    MissedPolicy,
    OverlapPolicy,
    Schedule,
    Timing,
    check_schedule,
    find_long_step,
    lacks_timezone,
)
from blixard.domain.text.quantities import format_duration, plural
from blixard.domain.text.spec_text import describe_call
from blixard.errors import Forbidden, InvalidRequest, ScheduleNotFound
from blixard.protocol.schedules import BackfillReply, BackfillRequest, ScheduleView
lazy from blixard.execution.bundling.bundler import module_name
lazy from blixard.sdk.app import App
lazy from blixard.sdk.installed.loading import load_app
lazy from blixard.sdk.scheduling import sync_schedules

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="Run jobs on a cron schedule or at an interval.")
app.add_group(group, "schedule")
Name = Annotated[str, argument(metavar="NAME", help="Name of the schedule.", autocompletion=complete_schedules)]
_FIELDS = {"timing.cron": "--cron", "timing.every": "--every", "timing.timezone": "--timezone", "timing": "--cron"}
"""Maps schedule fields to command-line options."""


@group.command(
    shape=Shape.WORDS,
    help="Create a schedule. Specify what to run after the name, as for `blixard run`. Schedules fire while `blixard "
    "serve` or a command that waits for jobs is running.\n\n"
    "A cron expression has five fields (minute hour day month weekday), or six with seconds first, and is evaluated "
    "in the schedule's time zone. The command is idempotent; use --replace to change an existing schedule.",
    epilog=examples(
        'schedule add nightly --cron "0 3 * * *" --timezone Europe/Berlin report.py',
        "schedule add pulse --every 30s --allow-net -- curl -f localhost:8080",
        'schedule add sync --cron "*/5 * * * *" --overlap skip --missed skip jobs.py:sync',
    ),
)
# A recurring job cannot have a start time, dependencies or a unique key.
@with_job_options("at", "delay", "unique_key", "unique_scope", "unique_policy", "after", "after_failed", "after_ended")
def add(
    ctx: Context,
    schedule_name: Name,
    words: Annotated[
        list[str] | None,
        argument(
            metavar="TARGET", help="FILE.py, FILE.sh, FILE.wasm, FILE.py:FUNCTION with JSON arguments, or -- COMMAND."
        ),
    ] = None,
    cron: Annotated[str | None, option(metavar="EXPRESSION", help='Cron expression: "0 3 * * *", @hourly.')] = None,
    every: Annotated[str | None, option(metavar="TIME", help="Interval between runs: 30s, 5m, 12h.")] = None,
    timezone: Annotated[str, option(metavar="ZONE", help="Time zone for --cron, such as Europe/Berlin.")] = "UTC",
    missed: Annotated[
        MissedPolicy,
        option(metavar="POLICY", help="Policy for runs missed while no server was running: skip, once or all."),
    ] = MissedPolicy.ONCE,
    max_missed: Annotated[
        int, option(metavar="N", help="With --missed all, submit only the latest N missed runs.")
    ] = 100,
    overlap: Annotated[
        OverlapPolicy, option(metavar="POLICY", help="Policy when the previous job is still active: allow or skip.")
    ] = OverlapPolicy.ALLOW,
    jitter: Annotated[str | None, option(metavar="TIME", help="Maximum random delay for each job.")] = None,
    replace: Annotated[bool, option("--replace", help="Replace an existing schedule with this name.")] = False,
    paused: Annotated[bool, option("--paused", help="Create the schedule in the paused state.")] = False,
    as_json: Json = False,
    *,
    options: CliJobOptions,
) -> int:
    invocation = ctx.obj
    tail = ctx.meta.get(TAIL)
    _check_target(schedule_name, words or [], tail, has_timing=bool(cron or every), cron=cron)
    target = parse_target(words or [], tail)
    read_at = dt.datetime.now(dt.UTC)
    prepared = prepare(target, options, invocation)
    schedule = Schedule(
        spec=prepared.spec,
        timing=Timing(cron=cron, every=_parse_whole_seconds(every), timezone=timezone),
        missed=missed,
        max_missed=max_missed,
        overlap=overlap,
        jitter=0.0 if jitter is None else parse_seconds(jitter, "--jitter"),
    )
    _check(schedule)
    check_arguments(target, "each run of this schedule")
    origin = find_origin(target, options, prepared, read_at)

    async def run_with_client(client: AsyncClient) -> ScheduleView:
        await _check_steps(client, schedule_name, schedule.timing, quiet=invocation.quiet)
        job = await upload(client, prepared, None)
        put = partial(client.schedules.put, schedule_name, replace=replace, paused=paused, origin=origin)
        stored = await store_definition(
            client, prepared, lambda spec: put(changed(schedule, spec=spec, job=job)), replace=replace
        )
        if invocation.is_served and not invocation.quiet:
            await warn_missing_sandbox(client, prepared.spec)
        return stored

    view = invocation.call(run_with_client)
    _show(view, as_json=as_json)
    for warning in () if invocation.quiet else view.warnings or ():
        note(warning)
    if not invocation.quiet and not invocation.is_served:
        note("no server is running: the schedule starts jobs only while `blixard serve` is running")
    return 0


def _check_target(name: str, words: list[str], tail: list[str] | None, *, has_timing: bool, cron: str | None) -> None:
    """Reject a schedule with nothing to run, or with a cron expression that the shell has split."""
    if not words and not tail:
        raise InvalidRequest(
            f"missing target for schedule {name!r}",
            field="target",
            hint='put the target after the name: blixard schedule add nightly --cron "0 3 * * *" report.py',
        )
    if cron and cron.isalnum():  # The shell split the expression and expanded `*` to file names.
        raise InvalidRequest(
            f"--cron: {cron} is an incomplete expression",
            field="--cron",
            hint='quote the whole expression: --cron "0 3 * * *"',
        )
    if words and len(words[0].split()) in {5, 6} and not has_timing:
        raise InvalidRequest(
            f"{words[0]!r} is not a program",
            field="target",
            hint=f"for a cron expression: --cron {shlex.quote(words[0])}",
        )


def _parse_whole_seconds(every: str | None) -> int | None:
    if every is None:
        return None
    seconds = parse_seconds(every, "--every")
    if seconds != int(seconds):
        raise InvalidRequest(
            f"--every: {every} is not a whole number of seconds", field="--every", hint="the minimum is 1s"
        )
    return int(seconds)


def _check(schedule: Schedule) -> None:
    """Validate the schedule before anything is uploaded, with errors that name options rather than fields."""
    try:
        check_schedule(schedule)
    except InvalidRequest as error:
        field = _FIELDS.get(error.field or "", f"--{(error.field or '').replace('_', '-')}")
        raise type(error)(f"{field}: {error.message}", field=field, hint=error.hint) from None


async def _check_steps(client: AsyncClient, name: str, timing: Timing, *, quiet: bool) -> None:
    """Raise ``InvalidRequest`` if a new schedule has an oversized cron step, such as ``*/90`` for the minutes.

    Only this command checks it, because programs that declare such a schedule, and repeated commands, must keep
    working.
    """
    every = find_long_step(timing.cron) if timing.cron else None
    if every is None:
        return
    message = (
        f"--cron: {timing.cron!r} does not mean every {every}: step values reset when the next larger field rolls over"
    )
    try:
        stored = (await client.schedules.show(name)).timing
    except ScheduleNotFound:
        stored = None
    except Forbidden:  # A token with only the submit scope cannot read schedules.
        stored = timing
    if stored != timing:
        raise InvalidRequest(message, field="--cron", hint=f"--every {every}")
    if not quiet:
        note(f"{message}. Use --every {every}")


def _show(view: ScheduleView, *, as_json: bool) -> None:
    print_result(view, f"{view.name}\t{view.state}\t{_format_next_run(view)}", as_json=as_json)


def _format_next_run(view: ScheduleView) -> str:
    return f"next {_format_in_both_zones(view.next_at, view.timing)}" if view.next_at else "-"


def _format_in_both_zones(at: dt.datetime | None, timing: Timing) -> str:
    """Format a time in the local time zone, and also in the schedule's if that differs."""
    local = format_time(at)
    if at is None or timing.cron is None or lacks_timezone(timing):
        return local
    zoned = at.astimezone(ZoneInfo(timing.timezone))
    if zoned.utcoffset() == at.astimezone().utcoffset():
        return local
    return f"{local} here, {zoned:%Y-%m-%d %H:%M:%S} {timing.timezone}"


@group.command(
    name="list",
    help="List schedules by name.",
    epilog=examples("schedule list", "schedule list --json"),
)
def list_schedules(ctx: Context, as_json: Json = False) -> int:
    async def run_with_client(client: AsyncClient) -> list[ScheduleView]:
        page = await client.schedules.list(limit=1000)
        found = page.schedules
        while page.cursor is not None:
            page = await client.schedules.list(limit=1000, cursor=page.cursor)
            found += page.schedules
        return found

    found = ctx.obj.call(run_with_client)
    columns = ("NAME", "STATE", "WHEN", "RUNS", "NEXT", "LAST", "FIRED", "SKIPPED", "LAST RUN")
    print_list(
        found,
        columns,
        list(map(_format_row, found)),
        state="STATE",
        order=(0, 1, 8, 4, 2, 3, 5, 6, 7),
        as_json=as_json,
        empty="no schedules; create one with `blixard schedule add NAME`",
    )
    _warn_changed_files(ctx.obj, found)
    return 0


def _warn_changed_files(invocation: Invocation, views: list[ScheduleView]) -> None:
    if not invocation.quiet:
        for line in describe_changed_files(views):
            note(line)


def _format_timing(view: ScheduleView) -> str:
    """Describe the timing. Intervals are human-readable on a terminal, and otherwise in seconds for scripts."""
    if view.timing.every is not None and sys.stdout.isatty():
        return f"every {format_duration(view.timing.every)}"
    every = find_long_step(view.timing.cron) if view.timing.cron else None
    return f"{view.timing}{f', not every {every}: use --every' if every else ''}"


def _format_target(view: ScheduleView) -> str:
    """Return the command or function call if stdout is a terminal, and otherwise the job name."""
    if not sys.stdout.isatty():
        return view.spec.name
    return describe_call(view.spec.payload, None if view.job.arguments_blob else bytes(view.job.arguments))


def _format_row(view: ScheduleView) -> tuple[str, ...]:
    return (
        view.name,
        view.state,
        _format_timing(view),
        _format_target(view),
        format_time(view.next_at),
        format_time(view.last_tick),
        str(view.fired),
        str(view.skipped),
        view.say_end(),
    )


def _format_last_run(view: ScheduleView) -> str:
    run = view.last_run
    return (
        f"{view.say_end()}, {format_time(run.at)}{f': {to_single_line(run.reason)}' if run.reason else ''}"
        if run
        else "-"
    )


@group.command(help="Show the details of a schedule.", epilog=examples("schedule show nightly"))
def show(ctx: Context, name: Name, as_json: Json = False) -> int:
    view = ctx.obj.call(lambda client: client.schedules.show(name))
    _warn_changed_files(ctx.obj, [view])
    if as_json:
        print_json(view)
        return 0
    fields = (
        ("name", view.name),
        ("state", view.state),
        ("when", _format_timing(view)),
        ("runs", f"{_format_target(view)}, queue {view.spec.queue}"),
        ("missed", f"{view.missed}{f', {view.max_missed} at most' if view.missed is MissedPolicy.ALL else ''}"),
        ("overlap", view.overlap),
        ("next", _format_in_both_zones(view.next_at, view.timing)),
        ("last tick", _format_in_both_zones(view.last_tick, view.timing)),
        ("last job", view.last_run.job if view.last_run else view.last_job or "-"),
        ("last run", _format_last_run(view)),
        ("fired", f"{view.fired}, skipped {view.skipped}"),
        ("problem", view.problem or ""),
    )
    print_line("\n".join(format_fields(fields)))
    return 0


@group.command(
    help="Pause a schedule. It submits no jobs until you run `schedule resume`.",
    epilog=examples("schedule pause nightly"),
)
def pause(ctx: Context, name: Name, as_json: Json = False) -> int:
    _show(ctx.obj.call(lambda client: client.schedules.pause(name)), as_json=as_json)
    return 0


@group.command(
    help="Resume a schedule from its next run. Runs missed during the pause are skipped; use `schedule backfill` to "
    "submit them.",
    epilog=examples("schedule resume nightly"),
)
def resume(ctx: Context, name: Name, as_json: Json = False) -> int:
    _show(ctx.obj.call(lambda client: client.schedules.resume(name)), as_json=as_json)
    return 0


@group.command(help="Remove a schedule. Its jobs are kept.", epilog=examples("schedule remove nightly"))
def remove(ctx: Context, name: Name) -> int:
    ctx.obj.call(lambda client: client.schedules.remove(name))
    print_line(f"{name}\tremoved")
    return 0


@group.command(help="Submit a schedule's job now and print the job id.", epilog=examples("schedule run nightly"))
def run(ctx: Context, name: Name, as_json: Json = False) -> int:
    reply = ctx.obj.call(lambda client: client.schedules.run(name))
    print_result(reply, reply.id, as_json=as_json)
    return 0


@group.command(
    help="Submit jobs for past scheduled times, up to 1,000 at once. Existing jobs are not changed.",
    epilog=examples(
        "schedule backfill nightly --since 7d --dry-run",
        "schedule backfill nightly --since 2026-11-01 --until 2026-11-08",
    ),
)
def backfill(
    ctx: Context,
    name: Name,
    since: Annotated[str, option(metavar="TIME", help="Start of the time range: an age (7d) or an RFC 3339 time.")],
    until: Annotated[str | None, option(metavar="TIME", help="End of the time range; default: now.")] = None,
    dry_run: Annotated[
        bool, option("--dry-run", help="Show which jobs would be submitted, without submitting them.")
    ] = False,
    allow_repeats: Annotated[
        bool, option("--allow-repeats", help="Also submit ticks whose jobs retention may have deleted.")
    ] = False,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    request = BackfillRequest(
        since=parse_age_or_time(since, "--since"),
        until=dt.datetime.now(dt.UTC) if until is None else parse_age_or_time(until, "--until"),
        dry_run=dry_run,
        allow_repeats=allow_repeats,
    )
    reply: BackfillReply = invocation.call(lambda client: client.schedules.backfill(name, request))
    if as_json:
        print_json(reply)
        return 0
    for job_id in reply.ids:
        print_line(job_id)
    if not invocation.quiet:
        what = "would be submitted" if dry_run else f"submitted: {reply.created} new"
        note(f"{plural(len(reply.ids), 'tick')} {what}")
        for warning in reply.warnings or ():
            note(warning)
    return 0


@group.command(
    help="Create or update the schedules that a file declares with `@app.job(schedule=...)`. The file is imported on "
    "this host.",
    epilog=examples("schedule sync jobs.py", "schedule sync jobs.py --prune"),
)
def sync(
    ctx: Context,
    file: Annotated[str, argument(metavar="FILE.py", help="Python file that defines the app and its jobs.")],
    prune: Annotated[bool, option("--prune", help="Delete undeclared schedules instead of pausing them.")] = False,
    as_json: Json = False,
) -> int:
    apps = load_apps(file)

    async def run_with_client(client: AsyncClient) -> list[ScheduleView]:
        views = []
        for name in dict.fromkeys(app.name for app in apps):  # Apps with the same name share their schedules.
            functions = [function for app in apps if app.name == name for function in app.scheduled]
            views += await sync_schedules(name, functions, client, prune=prune, report=note)
        return views

    views = ctx.obj.call(run_with_client)
    if as_json:
        print_json(views)
        return 0
    for view in views:
        _show(view, as_json=False)
    return 0


def load_apps(file: str) -> list[App]:
    """Import a file or ``module:name`` as a worker would, and return its apps. Raises ``InvalidRequest``."""
    path = Path(file).resolve()
    is_reference = ":" in file and not path.exists()
    if not is_reference and (not path.is_file() or path.suffix != ".py"):
        raise InvalidRequest(f"Python file not found: {file}", field="file", hint="for example jobs.py")
    try:
        if is_reference:
            return [load_app(file)]
        name = module_name(path)
        sys.path.insert(0, str(path.parents[name.count(".")]))
        module = importlib.import_module(name)
    except Exception as error:  # The user's file can raise anything.
        if is_reference and isinstance(error, InvalidRequest):
            raise
        lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(path)]
        location = f"{file}, line {lines[-1]}" if lines else file
        raise InvalidRequest(
            f"{location}: {type(error).__name__}: {error}",
            field="file",
            hint=error.hint
            if isinstance(error, InvalidRequest)
            else "the file is imported to read its jobs, so install its dependencies in Blixard's environment",
        ) from error
    apps = [value for value in vars(module).values() if isinstance(value, App)]
    if not apps:
        raise InvalidRequest(
            f"{file} has no blixard.App", field="file", hint='define an app at the top level: app = blixard.App("name")'
        )
    return list(dict.fromkeys(apps))
