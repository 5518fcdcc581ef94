"""Submits the job of a message, under the task's ID where possible."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar

import msgspec

from blixard.celery.broker import find_job, get_client
from blixard.celery.messages import make_spare_id
from blixard.client.async_client import AsyncClient
from blixard.client.calls import Eager
from blixard.client.submission import make_job
from blixard.domain.job import NewJob
from blixard.domain.spec import JobSpec
from blixard.errors import IdTaken

REPEATS_SINCE: ContextVar[float | None] = ContextVar("blixard.celery repeats since", default=None)
"""While a task runs again after a crash, the time after which it may already have sent its successors."""
ERRBACK_SENDER: ContextVar[Callable[[JobSpec, NewJob], None] | None] = ContextVar(
    "blixard.celery errback sender", default=None
)
"""Replaces ``send`` while the worker handles a failure outside the task."""


def send(spec: JobSpec, job: NewJob) -> None:
    """Store the job of a message. Sending the same message again has no effect."""
    try:
        submit(spec, job)
    except IdTaken:
        if not _is_repeated(spec, job):
            submit(spec, msgspec.structs.replace(job, id=make_spare_id(job)))


def submit(spec: JobSpec, job: NewJob) -> None:
    get_client().ask(Eager(functools.partial(store, spec, job)))


async def store(spec: JobSpec, job: NewJob, client: AsyncClient) -> None:
    """Store a job, with large arguments as a blob."""
    template = msgspec.structs.replace(job, arguments=msgspec.Raw(b"[]"))
    await client.submit(spec, await make_job(client, bytes(job.arguments), template, job_id=job.id))


def _is_repeated(spec: JobSpec, job: NewJob) -> bool:
    since = REPEATS_SINCE.get()
    if since is None:
        return False
    stored = find_job(str(job.id))
    return stored is not None and stored.spec == spec and stored.created_at.timestamp() > since
