"""`blixard stats`, `prune`, `version`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from blixard import __version__
from blixard.cli.output import note, print_json, print_line, print_version
from blixard.cli.parsing.completion import complete_job_ids
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.job_ids import find_jobs
from blixard.cli.views.cluster_view import print_queues
from blixard.domain.text.quantities import format_size, plural
from blixard.errors import Forbidden, JobNotFound

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient

app = CommandGroup()
MAX_NAMED = 5
_SHOWN = ("job", "event", "blob")
"""The record types named in the output. ``--json`` also counts the store's internal records."""


@app.command(
    help="Show job counts by state and queue, and the number of workers.", epilog=examples("stats", "stats --json")
)
def stats(ctx: Context, as_json: Json = False) -> int:
    view = ctx.obj.call_blocking(lambda client: client.stats())
    if as_json:
        print_json(view)
        return 0
    print_queues(view)
    return 0


@app.command(
    help="Delete expired jobs, events and blobs now instead of at the next cleanup. See `blixard config show` for the "
    "retention periods.\n\n"
    "With ids, delete those jobs or maps early, provided that they have finished. Unreferenced blobs (large results, "
    "code and files) are kept for one day, because a submission in progress may need them.",
    epilog=examples("prune", "prune --unused", "prune --unused --dry-run", "prune job_01jd… map_3f…_1 --unused"),
)
def prune(
    ctx: Context,
    job_ids: Annotated[
        list[str] | None,
        argument(
            metavar="[ID...]", help="Ids of the jobs or maps to delete, or `last`.", autocompletion=complete_job_ids
        ),
    ] = None,
    unused: Annotated[bool, option("--unused", help="Delete unreferenced blobs now instead of after one day.")] = False,
    dry_run: Annotated[bool, option("--dry-run", help="Show what would be deleted, without deleting it.")] = False,
    as_json: Json = False,
) -> int:
    async def run_with_client(client: AsyncClient) -> tuple[dict[str, int], list[str]]:
        named = [job_id for job_ref in job_ids or [] for job_id in await find_jobs(client, job_ref)]
        removed = await client.remove_jobs(named, dry_run=dry_run)
        counts = {"jobs": 0}
        try:
            counts = await client.prune(unused=unused, dry_run=dry_run)
        except Forbidden:  # A namespace admin may remove its jobs, but not prune the whole server.
            if not named:
                raise
        kept = set(named).difference(removed)
        problems = await _explain_kept(client, [job_id for job_id in named if job_id in kept])
        return {**counts, "jobs": counts["jobs"] + len(removed)}, problems

    counts, problems = ctx.obj.call(run_with_client)
    if as_json:
        print_json(counts)
    else:
        kinds = [plural(count, kind) for kind in _SHOWN if (count := counts.get(f"{kind}s"))]
        size = format_size(counts.get("blob_bytes", 0))
        freed = "" if not counts.get("blob_bytes") else f", freeing {size}" if dry_run else f"; {size} freed"
        print_line(f"{'would remove' if dry_run else 'removed'} {', '.join(kinds) or 'nothing'}{freed}")
    if dry_run and counts["jobs"] and not ctx.obj.quiet:
        note("their logs, results and unreferenced files would also be removed")
    if not (job_ids or counts["jobs"] or as_json or ctx.obj.quiet):
        note(
            "finished jobs are kept until their retention period expires; "
            "use `blixard prune ID` to remove a job or map now"
        )
    if counts.get("young_blobs") and not ctx.obj.quiet:
        when = "a minute after upload" if unused else "a day after upload, or after a minute with --unused"
        note(f"{format_size(counts['young_blob_bytes'])} of unused blobs can be removed {when}")
    for problem in problems:
        note(problem)
    return 1 if problems else 0


async def _explain_kept(client: AsyncClient, job_ids: list[str]) -> list[str]:
    """Return the reasons why the first of these jobs were not removed, one per line."""
    by_reason: dict[str, list[str]] = {}
    for job_id in job_ids[:MAX_NAMED]:
        try:
            await client.why(job_id)
        except JobNotFound:
            reason = "no such job"
        else:
            reason = "not removed because they are unfinished or other jobs depend on them"
        by_reason.setdefault(reason, []).append(job_id)
    return [f"{reason}: {', '.join(ids)}" for reason, ids in by_reason.items()]


@app.command(name="version", help="Print the version.", epilog=examples("version", "version --json"))
def show_version(ctx: Context, as_json: Json = False) -> int:
    if as_json:
        print_json({"version": __version__})
    else:
        print_version()
    return 0
