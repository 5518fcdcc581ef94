"""The overview page: service health, recent failures, and running and waiting jobs."""

from __future__ import annotations

from blixard.core.services.jobs.backlog import DUE, NOT_DUE
from blixard.domain.state_machine import LEASED, STAGES, JobState, count_jobs
from blixard.protocol import routes
from blixard.protocol.job_problems import JobProblem
from blixard.protocol.jobs import JobView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest
from blixard.server.dashboard.pages.history import RANGES
from blixard.server.dashboard.pages.job_log import read_last_lines
from blixard.server.dashboard.service_state import check_service
from blixard.server.dashboard.waiting import group_waiting

ROWS = 6


async def show(request: PageRequest) -> Response:
    stats = await request.call(routes.STATS)
    workers = await request.call(routes.WORKERS)
    apps = await request.call(routes.APPS)
    cluster = await request.call(routes.CLUSTER)
    problems = await _recent_failures(request)
    failed = [job for job, _ in problems]
    backlog = await request.read_backlog()
    return request.render(
        "overview.html",
        health=await check_service(request, stats, workers, cluster),
        tiles={stage: count_jobs(stats.jobs, stage.states) for stage in STAGES},
        blocked=stats.jobs.get(JobState.BLOCKED, 0),
        has_jobs=any(stats.jobs.values()),
        failed=failed,
        alike={job.id: problem for job, problem in problems if problem.jobs > 1},
        last_lines=await read_last_lines(request, failed),
        running=await request.sample_jobs(routes.JobFilter(states=tuple(LEASED)), ROWS),
        waiting=await group_waiting(request, backlog),
        due=backlog.count(*DUE),
        not_due=backlog.count(*NOT_DUE),
        workers=workers,
        apps=apps,
        nodes=cluster.nodes if cluster.is_cluster else (),
        may_retry=request.can(routes.RETRY),
        ranges=RANGES,
    )


async def _recent_failures(request: PageRequest) -> list[tuple[JobView, JobProblem]]:
    """Return the newest job of each recent problem, so that one frequent failure does not hide the others."""
    page = await request.call(routes.JOB_PROBLEMS, query=routes.JobProblemsQuery(limit=ROWS))
    queries = [(problem, routes.JobsQuery(problem=problem.id, limit=1)) for problem in page.problems]
    return [(job, problem) for problem, query in queries for job in (await request.call(routes.JOBS, query=query)).jobs]
