"""Tell the server which job submits a unique key, so that a job's next run is not taken for a duplicate of it."""

from __future__ import annotations

import os

import msgspec

from blixard.domain.job import NewJob
from blixard.protocol.jobs import SubmitRequest


def find_running_job() -> str | None:
    """Return the id of the job that runs this code, also in a command or a job's subprocess."""
    from blixard.job.current import find_current_job  # Imported lazily: most submitters do not need it.

    job = find_current_job()
    return os.environ.get("BLIXARD_JOB_ID") if job is None else job.id


def _set_from_job(job: NewJob, from_job: str) -> NewJob:
    if job.unique is None:
        return job
    return msgspec.structs.replace(job, unique=msgspec.structs.replace(job.unique, from_job=from_job))


def name_running_job(request: SubmitRequest) -> SubmitRequest:
    """Return the request as it is sent, in which each unique key names the running job."""
    if not any(job.unique for job in request.jobs) or (running := find_running_job()) is None:
        return request
    return msgspec.structs.replace(request, jobs=[_set_from_job(job, running) for job in request.jobs])
