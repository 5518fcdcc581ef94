"""Validate new jobs and assign their ids."""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from blixard.core.services.jobs.dependencies import check_dependencies, check_results
from blixard.core.storage.repositories.jobs import all_arguments_only
from blixard.core.storage.slices import in_turns
from blixard.domain.dependency import INPUT_FILES
from blixard.domain.grants import check_input_paths
from blixard.domain.identifiers.ids import check_id, new_job_ids
from blixard.domain.job import NewJob
from blixard.domain.job_io.headers import check_headers
from blixard.domain.rules.batch import batch_job_id, is_batch_id
from blixard.domain.rules.limits import (
    MAX_ARGUMENTS_BYTES,
    MAX_BATCH_JOBS,
    MAX_INPUTS,
    MAX_JSON_DEPTH,
    MAX_PRIORITY,
    MAX_START_DELAY_SECONDS,
)
from blixard.domain.sequence import check_sequence
from blixard.domain.spec import app_option_error, check_applicable
from blixard.domain.unique import check_unique
from blixard.domain.values.json_depth import check_depth
from blixard.domain.values.typed_json import check_types
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.protocol.jobs import SubmitRequest

MAX_RUN_AT = 1 << 53
BYTES_PER_TURN = 256 * 1024
"""Bytes of arguments after which validation lets other tasks run. Finding their depth takes up to 10 ms."""
_GENERATED = re.compile(r"job_[0-9a-z]{26}|map_[0-9a-f]{24}_\d+\.\d{8,}|sch_[0-9a-z]{26}\.[0-9a-zA-Z:_-]+")
"""Matches generated ids. If such an id already exists, the submission is a repeat."""
NamedJob = tuple[str, NewJob]


def _is_generated(job_id: str) -> bool:
    """Return whether an id was generated rather than chosen by the caller."""
    return _GENERATED.fullmatch(job_id) is not None


def _is_short(arguments: msgspec.Raw) -> bool:
    """Return whether the arguments are too short to exceed the size or nesting limit."""
    return len(arguments) <= MAX_JSON_DEPTH


async def check_jobs(request: SubmitRequest) -> bool:
    """Validate the jobs of a request, and return whether all are plain (set nothing but their arguments)."""
    jobs = request.jobs
    if not 1 <= len(jobs) <= MAX_BATCH_JOBS:
        raise LimitExceeded(f"a request must contain 1 to {MAX_BATCH_JOBS} jobs, got {len(jobs)}", field="jobs")
    is_plain = all_arguments_only(jobs)
    if is_plain and all(_is_short(job.arguments) and job.types is None for job in jobs):
        return True
    async for index, job in in_turns(enumerate(jobs), BYTES_PER_TURN, lambda pair: len(pair[1].arguments)):
        _check_job(job, index)
        if request.spec.requirements.app and (job.inputs or any(INPUT_FILES in each.path[:1] for each in job.results)):
            raise app_option_error("input", f"jobs[{index}].inputs")
        if request.spec.total_timeout is not None:
            _check_total_timeout(job, request.spec.total_timeout, index)
    return is_plain


def check_fields_apply(request: SubmitRequest, now: int, *, is_plain: bool) -> None:
    """Raise ``InvalidRequest`` for a field of the request that would have no effect, or keep a job from running."""
    latest_start = None if is_plain else max(job.run_at or 0 for job in request.jobs)
    check_applicable(request.spec, latest_start, now)
    if request.batch is not None and any(job.id is not None for job in request.jobs):
        hint = "omit it: the ids are derived from batch and first_index"
        raise InvalidRequest("a job in a batch cannot have its own id", field="jobs.id", hint=hint)
    if not is_plain and any(job.arguments_blob is not None and bytes(job.arguments) != b"[]" for job in request.jobs):
        raise InvalidRequest(
            "arguments and arguments_blob are mutually exclusive", field="jobs.arguments", hint="omit one of them"
        )


def assign_ids(request: SubmitRequest) -> tuple[list[NamedJob], list[NamedJob]]:
    """Assign missing ids. Return all ``(id, job)`` pairs, and those whose id the caller chose."""
    jobs = request.jobs
    if (request.batch is None) != (request.first_index is None):
        raise InvalidRequest("batch and first_index must be set together", field="first_index")
    if request.batch is not None and request.first_index is not None:
        return _assign_batch_ids(check_id(request.batch, field="batch"), request.first_index, jobs)
    if len(jobs) == 1 and (only := jobs[0].id) is not None and _is_generated(only):  # fast path for single submissions
        return [(only, jobs[0])], []
    unnamed = sum(job.id is None for job in jobs)
    generated = iter(new_job_ids(unnamed) if unnamed else ())
    named = [(next(generated) if job.id is None else job.id, job) for job in jobs]
    chosen = [(_check_custom_id(job_id), job) for job_id, job in named if not _is_generated(job_id)]
    if len({job_id for job_id, _ in named}) < len(named):
        raise InvalidRequest("the request contains a duplicate id", field="jobs")
    return named, chosen


def _check_custom_id(job_id: str) -> str:
    if is_batch_id(job_id):
        raise InvalidRequest(f"{job_id} is the id of a batch, not of a job", field="id", hint="choose another id")
    return check_id(job_id)


def _assign_batch_ids(batch: str, first: int, jobs: Sequence[NewJob]) -> tuple[list[NamedJob], list[NamedJob]]:
    named = [(batch_job_id(batch, first + index), job) for index, job in enumerate(jobs)]
    return named, [] if _is_generated(named[0][0]) else named


def _check_job(job: NewJob, index: int) -> None:
    if len(job.arguments) > MAX_ARGUMENTS_BYTES:
        raise LimitExceeded(
            f"the arguments are {len(job.arguments)} bytes; the limit is {MAX_ARGUMENTS_BYTES}",
            field=f"jobs[{index}].arguments",
            hint="pass large data as an input file (a blob)",
        )
    check_depth("the arguments", job.arguments, f"jobs[{index}].arguments")
    check_types(job.types, f"jobs[{index}].types")
    if not -MAX_PRIORITY <= job.priority <= MAX_PRIORITY:
        raise InvalidRequest(
            f"priority must be between -{MAX_PRIORITY} and {MAX_PRIORITY}, got {job.priority}",
            field=f"jobs[{index}].priority",
        )
    if job.run_at is not None and not 0 <= job.run_at <= MAX_RUN_AT:
        raise InvalidRequest(
            "run_at must be a time in microseconds since the Unix epoch", field=f"jobs[{index}].run_at"
        )
    if job.delay is not None:
        _check_delay(job.delay, job.run_at, index)
    if job.headers:
        check_headers(job.headers, f"jobs[{index}].headers")
    if job.inputs:
        _check_inputs(job, index)
    if job.unique is not None:
        check_unique(job.unique, f"jobs[{index}].unique")
    if job.sequence is not None:
        check_sequence(job.sequence, f"jobs[{index}].sequence")
    if job.results:
        check_results(job, f"jobs[{index}].results")
    if job.after:
        check_dependencies(job.after, job.id or "", f"jobs[{index}].after")


def _check_total_timeout(job: NewJob, total_timeout: float, index: int) -> None:
    if job.delay is not None and job.delay >= total_timeout:
        raise InvalidRequest(
            f"delay is {job.delay:g} s, but the job times out {total_timeout:g} s after submission (total_timeout)",
            field=f"jobs[{index}].delay",
            hint="increase total_timeout, which is measured from submission",
        )


def _check_delay(delay: float, run_at: int | None, index: int) -> None:
    if run_at is not None:
        raise InvalidRequest(
            "run_at and delay are mutually exclusive",
            field=f"jobs[{index}].delay",
            hint="specify only one of these options",
        )
    if not 0 <= delay <= MAX_START_DELAY_SECONDS:
        raise InvalidRequest(
            f"delay must be between 0 and {MAX_START_DELAY_SECONDS:.0f} s, got {delay:g} (MAX_START_DELAY_SECONDS)",
            field=f"jobs[{index}].delay",
        )


def check_due(request: SubmitRequest) -> None:
    """Raise ``InvalidRequest`` if a job is delayed or may be blocked, which a strict limit does not allow."""
    for index, job in enumerate(request.jobs):
        if job.sequence is not None:
            raise InvalidRequest(
                "this job cannot wait in a sequence, because one of its limits cancels excess jobs at submission",
                field=f"jobs[{index}].sequence",
                hint="remove the sequence, or set the limit's when_over to queue",
            )
        if job.run_at is not None or job.delay is not None or job.after:
            raise InvalidRequest(
                "this job cannot be delayed, because one of its limits cancels excess jobs at submission",
                field=f"jobs[{index}].run_at",
                hint="submit the job when it is due, or set the limit's when_over to queue",
            )


def _check_inputs(job: NewJob, index: int) -> None:
    if len(job.inputs) > MAX_INPUTS:
        raise LimitExceeded(
            f"the job has {len(job.inputs)} input files; the limit is {MAX_INPUTS}", field=f"jobs[{index}].inputs"
        )
    check_input_paths([item.path for item in job.inputs])


def referenced_blobs(jobs: Sequence[NewJob]) -> list[str]:
    digests = {item.digest for job in jobs for item in job.inputs}
    digests |= {job.arguments_blob for job in jobs if job.arguments_blob is not None}
    return sorted(digests)
