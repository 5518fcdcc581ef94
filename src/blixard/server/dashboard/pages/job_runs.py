"""Runs of the same job: a bar chart of recent runs, and a side-by-side comparison of two."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from blixard.domain.identifiers.ids import check_id
from blixard.domain.state_machine import JobState
from blixard.domain.text.spec_text import describe_call, describe_options
from blixard.protocol import routes
from blixard.protocol.jobs import JobDetail, JobView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.filters import clock, compact, seconds
from blixard.server.dashboard.page_request import PageRequest, get_first
from blixard.server.dashboard.pages.job_log import read_tail_text

RUNS = 20
TIMES = ("Created", "Waited", "Duration")
MIN_BAR_HEIGHT = 12
"""Minimum height of a bar, in percent."""


class JobRun(msgspec.Struct, frozen=True):
    """A run in the bar chart. ``height`` is its duration as a percentage of the longest."""

    job: JobView
    height: int


class ComparedField(msgspec.Struct, frozen=True):
    """One property of two compared jobs. Times always differ, so they are not highlighted."""

    name: str
    one: str
    other: str

    @property
    def differs(self) -> bool:
        return self.one != self.other and self.name not in TIMES


async def list_runs(request: PageRequest, job: JobDetail) -> list[JobRun]:
    """Return the newest finished runs of the same schedule, or else of the same name, oldest first."""
    where = routes.JobFilter(schedule=job.schedule) if job.schedule else routes.JobFilter(name=job.name)
    finished = msgspec.structs.replace(where, states=(JobState.COMPLETED, JobState.FAILED))
    return to_bars(await request.sample_jobs(finished, RUNS))


def to_bars(jobs: Sequence[JobView]) -> list[JobRun]:
    """Convert jobs, given newest first, to bars in chronological order."""
    longest = max((each.duration or 0.0 for each in jobs), default=0.0) or 1.0
    return [JobRun(each, max(round((each.duration or 0.0) / longest * 100), MIN_BAR_HEIGHT)) for each in reversed(jobs)]


def find_baseline_run(job: JobView, runs: list[JobRun]) -> JobView | None:
    """Return the run to compare with: the last completed one if this run failed, otherwise the previous one."""
    others = [run.job for run in reversed(runs) if run.job.id != job.id]
    if job.state is JobState.FAILED:
        others = [each for each in others if each.state is JobState.COMPLETED] or others
    older = [each for each in others if each.created_at <= job.created_at]
    return next(iter(older or others), None)


async def compare(request: PageRequest) -> Response:
    job = await request.call(routes.JOB, job_id=request.parameters["job_id"])
    runs = await list_runs(request, job)
    requested_id = get_first(request.query, "with")
    counterpart = find_baseline_run(job, runs)
    other_id = check_id(requested_id) if requested_id else counterpart.id if counterpart else job.id
    other = await request.call(routes.JOB, job_id=other_id)
    return request.render(
        "job_compare.html",
        job=job,
        other=other,
        runs=runs,
        facts=[fact for fact in _compare(job, other) if fact.one or fact.other],
        texts=[await read_tail_text(request, job.id), await read_tail_text(request, other.id)],
    )


def _compare(job: JobDetail, other: JobDetail) -> Iterator[ComparedField]:
    for (name, one), (_, two) in zip(_comparable_fields(job), _comparable_fields(other), strict=True):
        yield ComparedField(name, one, two)
    mine, others = dict(describe_options(job.spec)), dict(describe_options(other.spec))
    for name in dict.fromkeys([*mine, *others]):
        yield ComparedField(name.capitalize(), mine.get(name, ""), others.get(name, ""))


def _comparable_fields(job: JobDetail) -> Iterator[tuple[str, str]]:
    yield "Error", f"{job.error.type}: {job.error.message}"[:1_000] if job.error else ""
    yield (
        "Call",
        job.display_call
        if job.after
        else describe_call(job.spec.payload, None if job.arguments_blob else bytes(job.arguments)),
    )
    yield "Code", _code_digest(job)
    yield "Created", clock(job.created_at)
    started = job.started_at or job.finished_at
    yield "Waited", seconds((started - job.run_at).total_seconds()) if started and started > job.run_at else ""
    yield "Duration", seconds(job.duration)
    yield "Attempts", str(job.attempt or "")
    yield "Worker", job.worker or ""
    yield "Exit code", "" if job.exit_code is None else str(job.exit_code)
    yield "Isolation", job.isolation
    yield "Queue", job.queue
    yield "Tags", ", ".join(job.tags)
    yield "Result", _format_result(job)


def _code_digest(job: JobDetail) -> str:
    """Return a short form of the digest of the job's code."""
    digest = getattr(job.spec.payload, "bundle", None) or getattr(job.spec.payload, "module", None)
    return str(digest)[:12] if digest else ""


def _format_result(job: JobDetail) -> str:
    if job.result_blob:
        return f"large, {job.result_blob[:12]}"
    return compact(job.result) if isinstance(job.result, msgspec.Raw) and job.state is JobState.COMPLETED else ""
