"""Give unique keys to new jobs, to the successors of running jobs, and to retried jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.jobs.dependencies import check_keys
from blixard.core.storage.database import Params, Statement
from blixard.core.storage.repositories.dependencies import PlacedJob
from blixard.core.storage.repositories.placement import is_spec_pruned
from blixard.core.storage.repositories.unique_keys import OwnKey, RetriedKey
from blixard.domain.dependency import Dependency, On
from blixard.domain.job import NewJob
from blixard.domain.rules.limits import MAX_PIPELINE_JOBS
from blixard.domain.state_machine import JobState
from blixard.domain.unique import Unique, UniquePolicy
from blixard.errors import Conflict, ConstraintFailed, UnsafeRun
from blixard.protocol.jobs import SubmitRequest

MAX_KEY_RETRIES = 10
"""Retry limit for a rare race in which a job releases its unique key just before its id is looked up."""


class UniqueKeys:
    def __init__(self, core: Core) -> None:
        self._keys = core.repositories.unique_keys
        self._dependencies = core.repositories.dependencies
        self._clock = core.clock

    async def link_successors(self, namespace: str, request: SubmitRequest, *, may_return: bool) -> SubmitRequest:
        """Return the request with ``from_job`` only on the jobs that succeed it, which then wait for its end.

        ``may_return`` tells whether the caller can use the id of an existing job. Raises ``UnsafeRun``.
        """
        callers = {job.unique.from_job for job in request.jobs if job.unique and job.unique.from_job is not None}
        if not callers:
            return request
        now = self._clock.now()
        own = await self._keys.find_own(namespace, callers, now)
        jobs = [_link_successor(job, own, now, may_return=may_return) for job in request.jobs]
        return msgspec.structs.replace(request, jobs=jobs)

    async def insert(
        self,
        namespace: str,
        jobs: Sequence[PlacedJob],
        strict: Sequence[int],
        actor: int | None,
        following: Sequence[tuple[Statement, Params]],
    ) -> tuple[set[str], dict[str, str]]:
        """Insert jobs of which some have keys. Return the new ids, and the holder for each job whose key is taken."""
        unique = {job.id: job.job.unique for job in jobs if job.job.unique is not None}
        check_keys(unique, jobs)
        ids = [job.id for job in jobs]
        before = await self._dependencies.get_states(namespace, ids)
        for _ in range(MAX_KEY_RETRIES):
            try:
                await self._dependencies.add_unique(
                    namespace, jobs, self._clock.now(), strict=strict, following=following, actor=actor
                )
            except ConstraintFailed as error:
                if not is_spec_pruned(error):  # Otherwise the holder may be a job that this one would replace.
                    await self._raise_if_key_held(namespace, unique)
                raise
            after = await self._dependencies.get_states(namespace, ids)
            missing = [unique[job_id].key for job_id in ids if job_id not in after]
            holders = await self._keys.find_holders(namespace, missing) if missing else {}
            if all(key in holders for key in missing):
                others = {job_id: holders[unique[job_id].key][0] for job_id in ids if job_id not in after}
                return after.keys() - before.keys(), others
        raise Conflict("too much contention for the unique key", hint="resubmit the job")

    async def _raise_if_key_held(self, namespace: str, unique: Mapping[str, Unique]) -> None:
        holders = await self._keys.find_holders(namespace, [requested.key for requested in unique.values()])
        for job_id, requested in unique.items():
            holder, state = holders.get(requested.key, (job_id, None))
            if holder not in {job_id, requested.from_job} and requested.policy is not UniquePolicy.RETURN:
                is_replacing = requested.policy is UniquePolicy.REPLACE
                reason = ", but has already started" if is_replacing and state is JobState.PENDING else ""
                debounce = "; to debounce, submit with `delay`, the scope `pending` and a `sequence`"
                raise Conflict(
                    f"job {holder} holds the unique key {requested.key!r} and is {state}{reason}",
                    hint=(
                        f"wait for that job, cancel it with `blixard cancel {holder}`, or use the `return` policy "
                        f"to get its id{debounce if is_replacing else ''}"
                    ),
                )

    async def find_refusals(self, namespace: str, ids: Sequence[str]) -> dict[str, UnsafeRun]:
        """Return the error of each job whose retry cannot take its key. Of those with one free key, only one can."""
        takers: dict[str, str] = {}
        refusals = {}
        for wanted in await self._rank_retried(namespace, ids):
            subject = f"job {wanted.job_id} cannot be retried"
            if wanted.holder is not None:
                reason = f"job {wanted.holder} holds its unique key {wanted.key!r} and is {wanted.holder_state}"
                hint = f"wait until that job releases the key, or cancel it with `blixard cancel {wanted.holder}`"
                if wanted.holder_state is JobState.COMPLETED:
                    hint = "wait until the period of that job's key is over, or submit the job with another key"
            elif (other := takers.setdefault(wanted.key, wanted.job_id)) != wanted.job_id:
                reason = f"the retry of job {other} takes its unique key {wanted.key!r}"
                hint = "retry these jobs one at a time, by their ids"
            else:
                continue
            refusals[wanted.job_id] = UnsafeRun(f"{subject}: {reason}", field="unique_key", hint=hint)
        return refusals

    async def _rank_retried(self, namespace: str, ids: Sequence[str]) -> list[RetriedKey]:
        """Return the keys that a retry of these jobs would take, with the job that gets each key first.

        That is the newest, unless it needs another of them to run first: then neither would be reopened.
        """
        retried = await self._keys.find_retried(namespace, ids, self._clock.now())
        counts = Counter(wanted.key for wanted in retried if wanted.holder is None)
        rivals = [wanted.job_id for wanted in retried if counts[wanted.key] > 1]
        excluded = await self._keys.find_excluded(namespace, rivals, MAX_PIPELINE_JOBS) if rivals else set()
        return sorted(retried, key=lambda wanted: wanted.job_id in excluded)


def _link_successor(job: NewJob, own: Mapping[str, OwnKey], now: int, *, may_return: bool) -> NewJob:
    unique = job.unique
    if unique is None or (caller := unique.from_job) is None:
        return job
    if caller not in own or own[caller].key != unique.key:
        return msgspec.structs.replace(job, unique=msgspec.structs.replace(unique, from_job=None))
    if own[caller].is_held and not job.delay and (job.run_at or 0) <= now:
        raise UnsafeRun(
            f"job {caller} submits its own unique key {unique.key!r} without a delay, which could repeat forever",
            field="unique_key",
            hint='submit the next run with a `delay`, or declare unique_scope="pending" to allow an immediate one',
        )
    if not own[caller].is_held and unique.policy is UniquePolicy.REJECT:
        # A retry or replay repeats the submission, and must not fail because of the successor that it has stored.
        unique = msgspec.structs.replace(unique, policy=UniquePolicy.RETURN if may_return else UniquePolicy.REPLACE)
    after = job.after
    if all(edge.job != caller for edge in after):
        after = (*after, Dependency(job=caller, on=On.ENDED))
    return msgspec.structs.replace(job, unique=unique, after=after)
