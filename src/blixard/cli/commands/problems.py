"""`blixard problems`: failed jobs, grouped by name and error."""

from __future__ import annotations

import datetime as dt
import shutil
import sys
from typing import Annotated

from blixard.cli.output import note, print_json, print_result, print_table, truncate_end
from blixard.cli.parsing.grammar import MAX_RESULTS, CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.quantities import check_max_results, parse_seconds
from blixard.cli.views.job_view import format_age
from blixard.protocol.job_problems import JobProblem

app = CommandGroup()
group = CommandGroup(invoke_without_command=True)
app.add_group(group, "problems")
COLUMNS = ("ID", "JOBS", "LAST", "NAME", "ERROR", "24 HOURS")
WIDE_TERMINAL = 120
"""Narrower terminals omit the sparklines and truncate long names, to leave space for the errors."""
SHORT_NAME = 24
BARS = " ▁▂▃▄▅▆▇█"


@group.callback(
    help="List failed jobs grouped by error, most recent first. A group (a problem) contains jobs with the same name, "
    "error type and message, ignoring numbers and quoted text.",
    epilog=examples("problems", "problems --search PermissionError", "problems --ignored --json", "problems ignore 12"),
    is_listing=True,
)
def problems(
    ctx: Context,
    search: Annotated[str, option(metavar="WORDS", help="Filter by words in the job name or error.")] = "",
    ignored: Annotated[bool, option("--ignored", help="List ignored groups instead.")] = False,
    limit: Annotated[int, option(*MAX_RESULTS, metavar="N", help="Number of groups to list, 1 to 1,000.")] = 100,
    as_json: Json = False,
) -> int:
    if ctx.invoked_subcommand is not None:
        return 0
    check_max_results(limit)
    invocation = ctx.obj
    page = invocation.call_blocking(lambda client: client.problems(search, ignored=ignored, limit=limit))
    if as_json:
        print_json(page.problems)
        return 0
    now = dt.datetime.now(dt.UTC)
    if page.problems:
        rows = [_format_row(each, now) for each in page.problems]
        if sys.stdout.isatty() and shutil.get_terminal_size().columns < WIDE_TERMINAL:
            rows = [(*row[:3], truncate_end(row[3], SHORT_NAME), row[4]) for row in rows]
        print_table(COLUMNS[: len(rows[0])], rows)
    if invocation.quiet:
        return 0
    if not page.problems:
        note("no matching error groups" if search else "no failed jobs")
    else:
        first = page.problems[0].id
        note(
            f"list a group's jobs with `blixard jobs --problem {first}`, or retry them with `blixard retry "
            f"--problem {first}`"
        )
    if page.ignored and not ignored:
        note(f"{page.ignored:,} ignored; use --ignored to list them")
    return 0


def _format_row(problem: JobProblem, now: dt.datetime) -> tuple[str, ...]:
    return (
        str(problem.id),
        f"{problem.jobs:,}",
        format_age((now - problem.last_at).total_seconds()),
        problem.name or "(others)",
        ": ".join(part for part in (problem.error, problem.message) if part),
        sparkline(problem.recent),
    )


def sparkline(numbers: tuple[int, ...]) -> str:
    """Return a sparkline with one bar per pair of numbers, scaled to the largest. Any nonzero count is visible."""
    pairs = [sum(numbers[index : index + 2]) for index in range(0, len(numbers), 2)]
    peak = max(pairs, default=0) or 1
    return "".join(BARS[-(-pair * (len(BARS) - 1) // peak)] for pair in pairs)


@group.command(
    help="Temporarily hide an error group, including from the dashboard's headline. New jobs with the same error are "
    "also hidden.",
    epilog=examples("problems ignore 12", "problems ignore 12 --for 1d", "problems ignore 12 --for 0"),
)
def ignore(
    ctx: Context,
    problem: Annotated[int, argument(metavar="ID", help="Number of the error group.")],
    period: Annotated[str, option("--for", metavar="TIME", help="How long to hide the group (0 to unhide it).")] = "7d",
    as_json: Json = False,
) -> int:
    seconds = 0 if period == "0" else int(parse_seconds(period, "--for"))
    done = ctx.obj.call(lambda client: client.ignore_problem(problem, seconds=seconds))
    until = (
        f"is ignored until {done.ignored_until:%Y-%m-%d %H:%M} UTC" if done.ignored_until else "is no longer ignored"
    )
    print_result(done, f"problem {done.id} {until}", as_json=as_json)
    return 0
