"""Resolve job ids on the command line, including ``last`` for the newest job."""

from __future__ import annotations

import contextlib
from typing import Annotated

from blixard.cli.output import note
from blixard.cli.parsing.completion import complete_job_ids, complete_maps, complete_schedules
from blixard.cli.parsing.grammar import argument, option
from blixard.domain.identifiers.ids import check_id
from blixard.domain.identifiers.short_ids import split_short_id
from blixard.domain.rules.batch import is_batch_id
from blixard.domain.rules.limits import MAX_LIST_JOBS
from blixard.errors import BatchNotFound, BlixardError, InvalidRequest, JobNotFound
from blixard.protocol.jobs import JobFilter
lazy from blixard.client.async_client import AsyncClient

LAST = "last"
Id = Annotated[
    str, argument(metavar="ID", help="Job id, or `last` for the newest job.", autocompletion=complete_job_ids)
]
JobIds = Annotated[
    list[str] | None,
    argument(metavar="[ID...]", help="Job ids, or `last` for the newest job.", autocompletion=complete_job_ids),
]

MapFilter = Annotated[
    str | None,
    option(
        "--batch",
        metavar="ID",
        help="Filter by map id (`last` for the newest map).",
        autocompletion=complete_maps,
    ),
]
EndedUntilFilter = Annotated[
    str | None, option("--ended-until", metavar="TIME", help="Select jobs that finished before this time.")
]
KeyFilter = Annotated[
    str | None, option("--key", metavar="KEY", help="Select jobs with this fair-share or limit key, such as a tenant.")
]
SequenceFilter = Annotated[str | None, option("--sequence", metavar="KEY", help="Select the jobs of this sequence.")]
ActorFilter = Annotated[
    str | None, option("--actor", metavar="NAME", help="Select jobs submitted by this token (name or id) or user.")
]
ContainsFilter = Annotated[
    str | None,
    option("--contains", metavar="TEXT", help="Select jobs with this text in their arguments (case-sensitive)."),
]
ScheduleFilter = Annotated[
    str | None,
    option(
        "--schedule",
        metavar="NAME",
        help="Filter by schedule name.",
        autocompletion=complete_schedules,
    ),
]


async def suggest_schedule_filter(client: AsyncClient, name: str | None) -> None:
    """Suggest --schedule if ``name`` is the name of a schedule but not of any job."""
    if (mistake := await explain_schedule(client, name)) is not None:
        note(f"{mistake}. Use --schedule {name} instead of --name")


async def explain_schedule(client: AsyncClient, name: str | None) -> str | None:
    """Return an explanation if ``name`` matches a schedule but no job. A schedule's jobs are named after what they run.

    Errors are ignored, since this is only a hint.
    """
    if name is None:
        return None
    with contextlib.suppress(BlixardError):  # There is no such schedule, or this token may not read it.
        if not (await client.jobs(JobFilter(name=name), limit=1)).jobs:
            runs = (await client.schedules.show(name)).spec.name
            return (
                None
                if runs == name
                else f"{name!r} is the name of a schedule, not of a job; its jobs are named {runs!r}"
            )
    return None


async def resolve_id(client: AsyncClient, job_ref: str) -> str:
    """Resolve a full id, a short id or ``last`` to a full job id. Raises ``InvalidRequest`` or ``JobNotFound``."""
    if is_batch_id(job_ref):
        raise InvalidRequest(
            f"{job_ref} is a map, but this command takes a single job",
            field="ID",
            hint=f"to list its jobs: blixard jobs --batch {job_ref}",
        )
    if job_ref != LAST:
        is_short = split_short_id(check_id(job_ref, field="job id")) is not None
        return (await client.job(job_ref)).id if is_short else job_ref
    newest = (await client.jobs(limit=1)).jobs
    if not newest:
        raise JobNotFound(LAST)
    return newest[0].id


async def resolve_map(client: AsyncClient, job_ref: str | None) -> str | None:
    """Resolve ``last`` to the id of the newest map, and return other values as is. Raises ``BatchNotFound``."""
    if job_ref != LAST:
        return job_ref
    newest = await client.batches(limit=1)
    if not newest:
        raise BatchNotFound(LAST)
    return newest[0].id


async def find_jobs(client: AsyncClient, job_ref: str) -> list[str]:
    """Resolve a job id, or a map id to the ids of all its jobs. Raises ``BatchNotFound`` and as ``resolve_id``."""
    if not is_batch_id(job_ref):
        return [await resolve_id(client, job_ref)]
    await client.batch(job_ref)
    ids: list[str] = []
    cursor: str | None = None
    while True:
        page = await client.jobs(JobFilter(batch=job_ref), limit=MAX_LIST_JOBS, cursor=cursor)
        ids += [job.id for job in page.jobs]
        if (cursor := page.cursor) is None:
            return ids
