"""Keeps jobs from workers of 0.9 if their values have types, or if they have made a call that release lacks.

A job can get types at any time, from a signal or from another job's result. It is therefore checked when such a worker
has claimed it, and then moves to a placement class that requires a newer worker.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from blixard.core.services.core import Core
from blixard.core.storage.repositories.dependencies import ParentLease
from blixard.domain.lease import ClaimedJob, FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.rules.placement import TYPES_LABEL
from blixard.domain.rules.run_age import RunAge
from blixard.errors import ConstraintFailed


async def divert_typed_jobs(core: Core, session: str, claimed: Sequence[ClaimedJob]) -> list[FinishedAttempt]:
    """Reserve those of an old worker's claims that it would get wrong for newer workers, and return their releases."""
    types, workflows = core.repositories.value_types, core.repositories.workflows
    namespace = claimed[0].ref.namespace
    candidates = [job for job in claimed if job.age is not RunAge.STORED_EARLIER]
    with_history = set(await types.list_typed_runs(namespace, [job.ref.job_id for job in candidates]))
    diverted = {job.ref.job_id for job in candidates if job.types or any(item.types for item in job.results)}
    diverted.update(with_history)
    diverted.update(await core.repositories.published.list_live_jobs(namespace, [job.ref.job_id for job in claimed]))
    releases = []
    for job in claimed:
        if job.ref.job_id not in diverted:
            continue
        lease, now = ParentLease(job.ref.job_id, session, job.ref.attempt), core.clock.now()
        if (stored := await workflows.find(namespace, lease.job_id)) is not None:
            class_id = await types.add_labelled_class(stored.class_id, TYPES_LABEL, now)
            with contextlib.suppress(ConstraintFailed):  # The job was cancelled meanwhile.
                await workflows.move_running(stored, lease, class_id, now)
        releases.append(FinishedAttempt(ref=job.ref, outcome=Outcome(kind=OutcomeKind.RELEASED)))
    return releases
