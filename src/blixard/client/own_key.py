"""Tell the server which job submits a unique key, so that a job's next run is not taken for a duplicate of it."""

from __future__ import annotations

import os
from collections.abc import Iterable

import msgspec

from blixard.client.links.features import supports_feature
from blixard.client.links.link import Link
from blixard.domain.job import NewJob
from blixard.domain.rules.features import Feature
from blixard.errors import UnsafeRun
from blixard.protocol.jobs import SubmitRequest


def find_running_job() -> str | None:
    """Return the id of the job that runs this code, also in a command or a job's subprocess."""
    from blixard.job.current import find_current_job  # Imported lazily: most submitters do not need it.

    job = find_current_job()
    return os.environ.get("BLIXARD_JOB_ID") if job is None else job.id


async def choose_from_job(link: Link, running: str | None) -> str | None:
    """Return the value for a request's ``from_job``. A server of 0.9 rejects that field."""
    return running if running is not None and await supports_feature(link, Feature.SUCCESSORS) else None


def _set_from_job(job: NewJob, from_job: str | None) -> NewJob:
    if job.unique is None:
        return job
    return msgspec.structs.replace(job, unique=msgspec.structs.replace(job.unique, from_job=from_job))


async def name_running_job(link: Link, requests: list[SubmitRequest]) -> tuple[list[SubmitRequest], str | None]:
    """Return the requests as they are sent, and the id of the running job if it submits a unique key."""
    if not any(job.unique for request in requests for job in request.jobs) or (running := find_running_job()) is None:
        return requests, None
    from_job = await choose_from_job(link, running)
    named = [
        msgspec.structs.replace(part, jobs=[_set_from_job(job, from_job) for job in part.jobs]) for part in requests
    ]
    return named, running


def check_not_absorbed(running: str | None, ids: Iterable[str]) -> None:
    """Raise ``UnsafeRun`` if a server of 0.9 has returned the running job's id in place of a new job's."""
    if running is not None and running in ids:
        raise UnsafeRun(
            f"job {running} submits its own unique key, and a server before Blixard 0.10 creates no job for that",
            field="unique_key",
            hint='declare unique_scope="pending", or upgrade the server and submit the next run with a `delay`',
        )
