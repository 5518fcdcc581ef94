"""The page of a job: its details, events, files and actions."""

from __future__ import annotations

import datetime as dt

import msgspec

from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import CommandPayload, Runtime
from blixard.domain.state_machine import REOPENABLE, WAITING, JobState
from blixard.domain.step import StepKind
from blixard.domain.text.spec_text import describe_binary, describe_call, describe_options, find_declared_call
from blixard.errors import InvalidRequest
from blixard.protocol import routes
from blixard.protocol.bulk import BulkAction, RerunRequest
from blixard.protocol.jobs import JobDetail, JobView, RetryQuery, SignalRequest
from blixard.protocol.jobs.recent_history import collapse_history
from blixard.protocol.routes import PREFIX
from blixard.server.api.http.response import Response
from blixard.server.dashboard.forms.job_fields import explain_fixed_arguments, read_arguments
from blixard.server.dashboard.graph import lay_out
from blixard.server.dashboard.page_request import PageRequest, get_first, read_json, url_quote
from blixard.server.dashboard.pages.job_log import read_tail
from blixard.server.dashboard.pages.job_runs import find_baseline_run, list_runs
from blixard.server.dashboard.pages.jobs_bulk import INCLUDE_DEPENDENTS
from blixard.server.dashboard.remedies import explain
from blixard.server.dashboard.timeline import build_node_bars, build_timeline
from blixard.server.dashboard.tracebacks import fold_traceback

MAX_ARTIFACTS = 200
STREAM_ROWS = 50
CASCADE = "Jobs that depend on it, and its children, are cancelled too."


async def show(request: PageRequest) -> Response:
    job = await request.call(routes.JOB, job_id=request.parameters["job_id"])
    artifacts = await request.call(routes.ARTIFACTS, job_id=job.id)
    runs = await list_runs(request, job)
    stored = await request.context.plane.queries.find_by_id(request.access.namespace, job.id)
    tree = await request.call(routes.TREE, job_id=job.id)
    graph = lay_out(tree)
    boxes = graph.boxes if graph else []
    history = collapse_history(job)
    may_cancel = request.can(routes.CANCEL) and not job.state.is_terminal and not job.cancel_requested
    may_retry = request.can(routes.RETRY) and job.state in REOPENABLE
    return request.render(
        "job.html",
        job=job,
        call=find_declared_call(job.spec, job.headers)
        or describe_call(job.spec.payload, None if job.arguments_blob else bytes(job.arguments), stored.result_sources),
        options=[(name, value) for name, value in describe_options(job.spec) if value],
        trace=fold_traceback(job.error.traceback) if job.error and job.error.traceback else [],
        runs=runs,
        counterpart=find_baseline_run(job, runs),
        reasons=await explain(request, job) if job.state in WAITING else [],
        timeline=build_timeline(job, history, request.now),
        hidden_rows=" and ".join(filter(None, [history.more_attempts, history.more_steps])),
        binary_result=describe_binary(job.spec.payload, bytes(job.result or b"")),
        inputs=stored.inputs[:MAX_ARTIFACTS],
        has_result_arguments=bool(stored.result_sources),
        published=await request.call(routes.PUBLISHED, query=routes.PublishedQuery(), job_id=job.id),
        stream=await request.context.plane.streams.preview(request.access.namespace, job.id, STREAM_ROWS + 1),
        stream_rows=STREAM_ROWS,
        tree=tree,
        graph=graph,
        graph_rows=list(zip(boxes, build_node_bars([box.node for box in boxes], request.now), strict=True)),
        spec=msgspec.json.encode(job.spec),
        log=await read_tail(request, job.id),
        is_at_end=True,
        artifacts=artifacts.artifacts[:MAX_ARTIFACTS],
        more_artifacts=len(artifacts.artifacts) - MAX_ARTIFACTS,
        commands=example_commands(request, job),
        awaited=_list_awaited(job),
        more_inputs=len(stored.inputs) - MAX_ARTIFACTS,
        may_cancel=may_cancel,
        cascade=CASCADE if may_cancel and await _has_dependents(request, BulkAction.CANCEL, job.id) else "",
        may_retry=may_retry,
        leaves_cancelled=may_retry and await _has_dependents(request, BulkAction.RETRY, job.id),
        include_dependents=INCLUDE_DEPENDENTS,
        may_run_now=request.can(routes.RETRY) and is_delayed(job, request.now),
        may_rerun=request.can(routes.RERUN),
        may_signal=request.can(routes.SIGNAL),
    )


def _list_awaited(job: JobDetail) -> list[str]:
    """Return the names of the signals that would end one of the job's waits."""
    if job.outcome is not OutcomeKind.SUSPENDED or job.state.is_terminal:
        return []
    waits = (step for step in job.steps if step.kind is StepKind.WAIT and step.ended_at is None)
    return list(dict.fromkeys(name for step in waits for name in step.names or (step.name,)))


def is_delayed(job: JobView, now: dt.datetime) -> bool:
    """Return whether a job is only waiting for its run time. A job sleeping in a step cannot be run early."""
    return job.state is JobState.PENDING and job.run_at > now and job.outcome is not OutcomeKind.SUSPENDED


async def _has_dependents(request: PageRequest, action: BulkAction, job_id: str) -> bool:
    return bool(await request.context.plane.bulk.list_dependents(request.access.namespace, action, [job_id]))


async def cancel(request: PageRequest) -> Response:
    cascades = await _has_dependents(request, BulkAction.CANCEL, request.parameters["job_id"])
    reply = await request.call(routes.CANCEL, job_id=request.parameters["job_id"])
    message = "Job cancelled." if reply.state.is_terminal else "Cancellation requested."
    return request.redirect(f"jobs/{reply.id}", f"{message} {CASCADE}" if cascades else message)


async def retry(request: PageRequest) -> Response:
    job = await request.call(routes.RETRY, query=RetryQuery(keep_time=True), job_id=request.parameters["job_id"])
    message = f"The job will run {'at its time' if is_delayed(job, request.now) else 'again'}."
    if await _has_dependents(request, BulkAction.RETRY, job.id):
        message += f" Jobs that depend on it stay cancelled; {INCLUDE_DEPENDENTS}."
    return request.redirect(f"jobs/{job.id}", message)


async def run_now(request: PageRequest) -> Response:
    job = await request.call(routes.RETRY, job_id=request.parameters["job_id"])
    return request.redirect(f"jobs/{job.id}", "The job is due now.")


async def rerun(request: PageRequest) -> Response:
    reply = await request.call(routes.RERUN, RerunRequest(), job_id=request.parameters["job_id"])
    return request.redirect(f"jobs/{reply.id}", "New job submitted.")


async def edit(request: PageRequest) -> Response:
    """Show a form for editing the job's arguments before resubmitting it."""
    recipe = await request.call(routes.RECIPE, job_id=request.parameters["job_id"])
    job = await request.context.plane.queries.find_by_id(request.access.namespace, recipe.id)
    return request.render(
        "job_change.html",
        recipe=recipe,
        priority=job.priority,
        call=describe_call(job.spec.payload, None if job.arguments_blob else bytes(job.arguments), job.result_sources),
        is_command=isinstance(job.spec.payload, CommandPayload),
        fixed_arguments=explain_fixed_arguments(job.spec.payload, job.arguments_blob),
        has_result_arguments=bool(job.result_sources),
    )


async def submit_edited(request: PageRequest) -> Response:
    """Submit a copy of the job with the edited arguments or priority."""
    fields = await request.form()
    recipe = await request.call(routes.RECIPE, job_id=request.parameters["job_id"])
    body = RerunRequest(priority=_parse_priority(fields) if "priority" in fields else None)
    if "arguments" in fields:
        job = await request.context.plane.queries.find_by_id(request.access.namespace, recipe.id)
        arguments = read_arguments(get_first(fields, "arguments"), job.spec.payload, recipe.types, job.result_sources)
        body = msgspec.structs.replace(body, arguments=arguments)
    reply = await request.call(routes.RERUN, body, job_id=recipe.id)
    return request.redirect(f"jobs/{reply.id}", "New job submitted.")


async def signal(request: PageRequest) -> Response:
    fields, job_id = await request.form(), request.parameters["job_id"]
    name = get_first(fields, "name")
    await request.call(
        routes.SIGNAL,
        SignalRequest(name=name, value=read_json(get_first(fields, "value") or "null", "value")),
        job_id=job_id,
    )
    return request.redirect(f"jobs/{url_quote(job_id)}", f"The signal {name!r} was sent.")


async def download(request: PageRequest) -> Response:
    """Serve a blob as a download. Job content is never rendered in the dashboard's origin."""
    response = await request.fetch(routes.GET_BLOB, digest=request.parameters["digest"])
    name = url_quote(get_first(request.query, "name", "result").rpartition("/")[2])
    response.headers += [
        (b"content-disposition", f"attachment; filename*=UTF-8''{name}".encode()),
        (b"content-security-policy", b"default-src 'none'; sandbox"),
    ]
    return response


def _parse_priority(fields: dict[str, list[str]]) -> int:
    text = get_first(fields, "priority", "0").strip() or "0"
    if not text.removeprefix("-").isdecimal() or len(text) > 10:
        raise InvalidRequest(f"the priority must be an integer, got {text!r}", field="priority")
    return int(text)


class PageCommand(msgspec.Struct, frozen=True):
    what: str
    text: str


def example_commands(request: PageRequest, job: JobDetail) -> list[PageCommand]:
    """Return the example commands shown on a job's page."""
    commands = [
        PageCommand("Show details", f"{request.cli_prefix} job {job.id}"),
        PageCommand("Show output", f"{request.cli_prefix} logs {job.id}"),
    ]
    if job.state in REOPENABLE:
        commands.append(PageCommand("Retry the job", f"{request.cli_prefix} retry {job.id}"))
        if job.runtime is not Runtime.COMMAND:
            commands.append(
                PageCommand(
                    "Retry with updated code (run in its directory)", f"{request.cli_prefix} retry --new-code {job.id}"
                )
            )
    elif not job.state.is_terminal:
        commands.append(PageCommand("Cancel the job", f"{request.cli_prefix} cancel {job.id}"))
    curl = 'curl -H "Authorization: Bearer $BLIXARD_TOKEN"'
    commands.append(PageCommand("Over HTTP", f"{curl} {request.url}{PREFIX}/jobs/{job.id}"))
    return commands
