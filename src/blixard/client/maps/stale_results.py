"""Detects a resume whose results would be older than their files, or whose jobs would miss a requested option.

A map is identified by its code, options and inputs. That covers neither the files that its jobs open directly, through
a grant or at minimal isolation, nor when its jobs start.
"""

from __future__ import annotations

import datetime as dt
import itertools
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

from blixard.domain.clock import to_microseconds
from blixard.domain.job import NewJob
from blixard.domain.requirements import Isolation
from blixard.domain.rules.batch import batch_job_id
from blixard.domain.rules.limits import MAX_LIST_JOBS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import NotFound
from blixard.protocol.jobs import BatchView, JobFilter

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient

MAX_CHECKED_INPUTS = 10_000
"""Maximum number of inputs to check as potential file names."""


async def find_modified_file(
    client: AsyncClient, spec: JobSpec, batch: BatchView, inputs: Iterable[tuple[int, str]]
) -> str | None:
    """Return a local file that a completed job may have read and that has changed since, or None.

    Both granted files and ``inputs`` that are file names are checked. Each input has the index of its job. The file of
    a job that will run again does not count, nor does one that its own job has written.
    """
    if not batch.counts.get(JobState.COMPLETED):
        return None
    started = batch.created_at.timestamp()
    shared = [(at, path) for path in spec.grants.read if (at := _get_modification_time(path)) > started]
    own = {
        index: (at, name)
        for index, name in itertools.islice(inputs, MAX_CHECKED_INPUTS)
        if _is_visible(spec, name) and (at := _get_modification_time(name)) > started
    }
    where, cursor = JobFilter(batch=batch.id, states=(JobState.COMPLETED,)), None
    while shared or own:
        page = await client.jobs(where, limit=MAX_LIST_JOBS, cursor=cursor)
        for job in page.jobs:
            for at, name in (*shared, *([own[job.batch_index]] if job.batch_index in own else [])):
                if job.finished_at is not None and at > job.finished_at.timestamp():
                    return name
        if (cursor := page.cursor) is None:
            break
    return None


def _is_visible(spec: JobSpec, name: str) -> bool:
    path = os.path.abspath(name)  # noqa: PTH100 -- pathlib fails on very long input
    granted = (*spec.grants.read, *spec.grants.write)
    unsandboxed = spec.requirements.isolation is Isolation.MINIMAL
    return unsandboxed or any(path == grant or path.startswith(f"{grant}/") for grant in granted)


def _get_modification_time(path: str) -> float:
    """Return when a file was modified, or 0. Directories do not count, as they may receive results."""
    try:
        return os.path.getmtime(path) if os.path.isfile(path) else 0  # noqa: PTH113, PTH204 -- as above
    except (OSError, ValueError):
        return 0


async def find_unapplied_options(client: AsyncClient, batch: BatchView, template: NewJob) -> list[str]:
    """Return the requested options that the map's existing jobs lack, if some of those have yet to run."""
    is_plain = not (template.priority or template.run_at or template.delay or template.after)
    if is_plain or batch.counts.get(JobState.COMPLETED, 0) == sum(batch.counts.values()):
        return []
    try:
        first = await client.job(batch_job_id(batch.id, 0))
    except NotFound:
        return []
    earliest = to_microseconds(max(first.run_at, dt.datetime.now(dt.UTC)))
    parents = {(parent.job, parent.on) for parent in first.after}
    lacks = {
        "priority": template.priority not in {0, first.priority},
        "run_at": (template.run_at or 0) > earliest,
        "delay": round(template.delay or 0, 3) > round((first.run_at - first.created_at).total_seconds(), 3),
        "after": any((each.job, each.on) not in parents for each in template.after),
    }
    return [name for name, is_lacking in lacks.items() if is_lacking]
