"""Resume a failed pipeline, optionally with updated code. Only its failed and cancelled jobs run again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.jobs.retries import Retries
from blixard.core.services.jobs.retry_order import check_spread, chunk_levels, drop_with_dependents, group_by_level
from blixard.core.storage.database import Params, Statement
from blixard.core.storage.repositories.dependencies import PipelineJob
from blixard.domain.identifiers.ids import check_id
from blixard.domain.payload import FunctionPayload, Payload, ScriptPayload, WasmPayload, required_blobs
from blixard.domain.rules.limits import MAX_GRAPH_JOBS, MAX_PIPELINE_JOBS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import REOPENABLE, JobState
from blixard.domain.unique import REPLACED_ERROR
from blixard.errors import InvalidRequest, InvalidTransition, JobNotFound, LimitExceeded
from blixard.protocol.bulk import NewCodeReply, NewCodeRequest, PipelineJobView


class NewCodeService:
    def __init__(self, core: Core) -> None:
        self._jobs = core.repositories.jobs
        self._dependencies = core.repositories.dependencies
        self._specs = core.repositories.placement
        self._schedules = core.repositories.schedules
        self._workflows = core.repositories.workflows
        self._retries = Retries(core)
        self._placement = core.placement
        self._blobs = core.blobs
        self._blob_access = core.blob_access
        self._resolver = core.dependency_resolver
        self._clock = core.clock

    async def retry(
        self,
        namespace: str,
        job_id: str,
        request: NewCodeRequest,
        *,
        check_specs: Callable[[Iterable[JobSpec]], Awaitable[None]] | None = None,
    ) -> NewCodeReply:
        """Retry a failed or cancelled job and the jobs that failed or were cancelled with it.

        ``request.code`` optionally replaces their code. Completed jobs keep their results, and every job keeps its
        durable steps. For a child of a failed workflow, the outermost such workflow is retried instead.
        ``check_specs`` may refuse new code for the specs of these jobs.

        Each commit covers up to ``MAX_GRAPH_JOBS`` jobs, parents first. If the call fails between commits, the
        remaining jobs stay failed or cancelled.

        Raises ``JobNotFound``, ``BlobNotFound``, ``InvalidTransition``, ``LimitExceeded``, ``UnsafeRun`` if a job
        cannot take its unique key or would wait for itself, or ``InvalidRequest`` if no job uses the code to be
        replaced.
        """
        check_spread(request.spread)
        run_now = None if request.keep_time else job_id
        retried = []
        for enclosing, state in await self._workflows.list_enclosing(namespace, check_id(job_id)):
            if state not in REOPENABLE:
                break
            job_id = enclosing
            retried.append(enclosing)
        found, is_complete = await self._dependencies.find_failed_pipeline(namespace, job_id, MAX_PIPELINE_JOBS + 1)
        _check_pipeline(job_id, found, is_complete=is_complete)
        if request.skip_replaced:
            cancelled = [job.id for job in found if job.state is JobState.CANCELLED]
            found = drop_with_dependents(found, await self._jobs.filter_states(namespace, cancelled, REPLACED_ERROR))
            if all(job.id != job_id for job in found):
                return NewCodeReply(jobs=[])
        levels = group_by_level(found)
        pipeline = [job for level in levels for job in level]
        if len(pipeline) < len(found):
            raise InvalidRequest(
                "these jobs form a dependency cycle", field="job", hint="resubmit the jobs without the cycle"
            )
        await self._retries.check(namespace, [job.id for job in pipeline])
        specs = await self._placement.get_specs({job.spec_id for job in pipeline})
        if request.code and check_specs is not None:
            await check_specs(specs.values())
        marks = await self._mark_reopened(namespace, retried, request.reopen)
        if not request.dry_run:
            await self._reopen(namespace, job_id, levels, specs, request, marks, run_now=run_now)
        attempts = {job.id: job.attempt for job in pipeline}
        states = {
            # A worker may have claimed the job since it was requeued.
            job.id: JobState.PENDING if job.metadata.attempt > attempts[job.id] else job.state
            async for jobs in self._jobs.find_in_slices(namespace, list(attempts))
            for job in jobs
        }
        return NewCodeReply(
            jobs=[
                PipelineJobView(
                    id=job.id,
                    name=specs[job.spec_id].name,
                    state=states[job.id],
                    function=_function_name(specs[job.spec_id].payload),
                    code=_code_digest(specs[job.spec_id].payload),
                )
                for job in pipeline
                if job.id in states
            ]
        )

    async def _mark_reopened(
        self, namespace: str, workflows: Sequence[str], children: Sequence[str]
    ) -> list[tuple[Statement, Params]]:
        """Return the writes that make the workflows forget these children's failures. Raises ``InvalidRequest``."""
        if len(children) > MAX_GRAPH_JOBS:
            raise LimitExceeded(f"a retry can reopen at most {MAX_GRAPH_JOBS} jobs (MAX_GRAPH_JOBS)", field="reopen")
        writes = []
        for child in dict.fromkeys(children):
            check_id(child, field="reopen")
            parents = [each for each in workflows if await self._workflows.has_failed_child(namespace, each, child)]
            if not parents:
                raise InvalidRequest(
                    f"{child} is not a failed or cancelled child of the retried job",
                    field="reopen",
                    hint="list the children with `blixard jobs --parent ID --state failed`",
                )
            writes.append(self._workflows.announce_reopened(namespace, parents[0], child))
        return writes

    async def _reopen(
        self,
        namespace: str,
        job_id: str,
        levels: Sequence[Sequence[PipelineJob]],
        specs: Mapping[int, JobSpec],
        request: NewCodeRequest,
        marks: Sequence[tuple[Statement, Params]],
        *,
        run_now: str | None,
    ) -> None:
        code = request.code
        known = {_code_digest(spec.payload) for spec in specs.values()}
        if unknown := code.keys() - known:
            raise InvalidRequest(
                f"none of the jobs uses the code {min(unknown)}",
                field="code",
                hint="use dry_run to list the code that each job uses",
            )
        await self._blob_access.check(namespace, list(code.values()))
        for digest in set(code.values()):
            await self._blobs.stat(digest)
        now = self._clock.now()
        classes = {job.spec_id: job.class_id for level in levels for job in level}
        digests: dict[int, str] = {}
        _, turns = await self._schedules.chain_runs(namespace, [job.id for level in levels for job in level])
        writes = [*marks, *turns]
        for spec_id, spec in specs.items():
            if (old := _code_digest(spec.payload)) is not None and old in code:
                changed = msgspec.structs.replace(spec, payload=_replace_code(spec.payload, code[old]))
                statement, params = self._specs.build_spec_write(namespace, changed, classes[spec_id], now)
                digests[spec_id] = str(params["digest"])
                writes.append((statement, params))
        if code or any(spec.requirements.app for spec in specs.values()):  # A deploy changes no digest.
            writes.append(self._workflows.announce_new_code(namespace, job_id))
            writes.append(self._workflows.record_code_change(namespace, job_id, now))
        spread = request.spread or 0.0
        write = partial(
            self._jobs.retry_levels, namespace, now=now, run_now=run_now, spread=spread, specs=digests, preceding=writes
        )
        reopened = 0
        for part in chunk_levels([job.id for job in level] for level in levels):
            reopened += await self._retries.reopen(namespace, part, write)
        await self._resolver.resolve()  # A reopened job or descendant may be the first of its sequence.
        if not reopened:  # A concurrent call has already retried these jobs.
            raise InvalidTransition(
                job_id, "no longer failed", "retried", hint="only failed and cancelled jobs can be retried"
            )


def _check_pipeline(job_id: str, pipeline: Sequence[PipelineJob], *, is_complete: bool) -> None:
    """Raise ``JobNotFound``, ``InvalidTransition`` or ``LimitExceeded`` unless the job can be retried."""
    job = next((job for job in pipeline if job.id == job_id), None)
    if job is None:
        raise JobNotFound(job_id)
    if not is_complete:
        raise LimitExceeded(
            f"more than {MAX_PIPELINE_JOBS} jobs in the pipeline failed or were cancelled (MAX_PIPELINE_JOBS)",
            hint="rerun all failed jobs with `blixard retry --failed`, then resubmit the jobs that depended on them",
        )
    if job.state not in REOPENABLE:
        hint = (
            "the job completed successfully"
            if job.state is JobState.COMPLETED
            else f"cancel the job first: blixard cancel {job_id}"
        )
        raise InvalidTransition(job_id, job.state, "retried with its pipeline", hint=hint)


def _code_digest(payload: Payload) -> str | None:
    return next(iter(required_blobs(payload)), None)


def _function_name(payload: Payload) -> str | None:
    return payload.function if isinstance(payload, FunctionPayload) else None


def _replace_code(payload: Payload, digest: str) -> Payload:
    match payload:
        case FunctionPayload() | ScriptPayload():
            return msgspec.structs.replace(payload, bundle=digest)
        case WasmPayload():
            return msgspec.structs.replace(payload, module=digest)
    return payload
