"""Continue workflows with a new history, and keep older workers from the histories that they cannot replay."""

from __future__ import annotations

import contextlib

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.dispatch.job_calls import LeasedCall
from blixard.core.services.jobs.steps import StepService
from blixard.core.services.jobs.submissions import SubmissionService
from blixard.core.storage.repositories.dependencies import ParentLease
from blixard.core.storage.repositories.workflows import StoredWorkflow
from blixard.domain.job import NewJob
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.job_io.workflow_call import Continuation, Suspension
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES
from blixard.domain.rules.placement import LONG_RUNS_LABEL, SKIPS_LABEL
from blixard.domain.spec import JobSpec
from blixard.errors import CallerError, ConstraintFailed, InvalidRequest, LimitExceeded
from blixard.protocol.jobs import SubmitRequest


class LongRunService:
    def __init__(self, core: Core, submissions: SubmissionService, steps: StepService) -> None:
        self._core = core
        self._workflows = core.repositories.workflows
        self._submissions = submissions
        self._steps = steps

    async def exclude_old_workers(self, call: LeasedCall) -> bytes:
        """Reserve the calling job for workers with long runs. Raises ``InvalidRequest`` if a node is too old."""
        await require_worker_label(self._core, call.session, call.ref, LONG_RUNS_LABEL)
        # Such a node would start a continued workflow with its original arguments.
        for node, version in (await self._core.cluster.list_versions()).items():
            if version.startswith("0.4."):
                raise InvalidRequest(f"node {node} still runs Blixard {version}", field="kind")
        return b"null"

    async def require_skips(self, call: LeasedCall) -> bytes:
        """Reserve the calling job for workers that can skip to a checkpoint and over the calls inside a step."""
        await require_worker_label(self._core, call.session, call.ref, SKIPS_LABEL)
        return b"null"

    async def stage(self, workflow: StoredWorkflow, lease: ParentLease, spec: JobSpec, request: Continuation) -> None:
        """Make the attempt's suspension start a new history, which is due immediately.

        Raises ``InvalidRequest``, or ``ConstraintFailed`` if the attempt is over.
        """
        if not isinstance(spec.payload, FunctionPayload) or spec.stdin:
            raise InvalidRequest(
                "only a function without standard input can continue as new",
                hint="pass the input as an argument or a file",
            )
        if len(request.arguments) > MAX_ARGUMENTS_BYTES:
            raise LimitExceeded(f"the arguments exceed {MAX_ARGUMENTS_BYTES} bytes (MAX_ARGUMENTS_BYTES)")
        class_id = workflow.class_id
        try:
            spec, class_id = await self._adopt_deploy(workflow, spec, spec.payload)
        except CallerError as error:
            ref = AttemptRef(workflow.namespace, lease.job_id, lease.attempt)
            await self._steps.warn(
                ref, WarningTopic.NEW_CODE, f"the run keeps its code after a deploy: {error.message}"
            )
        now = self._core.clock.now()
        class_id = await self._workflows.require_label(workflow, lease, class_id, LONG_RUNS_LABEL, now)
        spec_write = self._core.repositories.placement.build_spec_write(workflow.namespace, spec, class_id, now)
        await self._workflows.replace_waits(workflow, lease, Suspension(wake_at=now), now)
        await self._workflows.stage_continuation(workflow, lease, request, spec_write)

    async def _adopt_deploy(
        self, workflow: StoredWorkflow, spec: JobSpec, payload: FunctionPayload
    ) -> tuple[JobSpec, int]:
        """Return the spec with the code and image of a later deploy, and its class. Raises ``CallerError``."""
        deployed = await self._workflows.find_later_deploy(workflow)
        if deployed is None or spec.requirements.app is not None:
            return spec, workflow.class_id
        assert isinstance(deployed.payload, FunctionPayload)  # Nothing else can be deployed.
        is_same_function = msgspec.structs.replace(deployed.payload, bundle=payload.bundle) == payload
        if not is_same_function or not deployed.workflow or deployed.requirements.app is not None:
            raise InvalidRequest(f"{spec.name} is no longer the workflow {payload.function} with the same encoding")
        adopted = msgspec.structs.replace(spec, payload=deployed.payload, image=deployed.image)
        if adopted.image == spec.image:
            return adopted, workflow.class_id
        # An image must suit the run's other options, and may need other workers.
        submission = SubmitRequest(spec=adopted, jobs=[NewJob(inputs=workflow.inputs)])
        stored = await self._submissions.store_spec(workflow.namespace, submission, workflow.submitter)
        return adopted, stored.class_id


async def require_worker_label(core: Core, session: str, ref: AttemptRef, label: str) -> None:
    """Reserve the later attempts of a running job for workers that have a feature label."""
    workflows = core.repositories.workflows
    job = await workflows.find(ref.namespace, ref.job_id)
    if job is not None:
        lease = ParentLease(ref.job_id, session, ref.attempt)
        with contextlib.suppress(ConstraintFailed):  # The job was cancelled, or its next call reports the lease.
            await workflows.require_label(job, lease, job.class_id, label, core.clock.now())
