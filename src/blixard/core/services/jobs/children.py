"""Child jobs. A running job can submit children only while it holds its lease and has not been cancelled."""

from __future__ import annotations

import msgspec

from blixard.core.services.dispatch.job_calls import CallHandlers, LeasedCall, decode_payload
from blixard.core.services.dispatch.placement import PlacementService
from blixard.core.services.jobs.steps import StepService
from blixard.core.services.jobs.submissions import SubmissionService
from blixard.core.services.jobs.workflows import WorkflowService
from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.dependencies import ParentLease
from blixard.core.storage.repositories.events import EventRepository
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.domain.event import EventType
from blixard.domain.job import Job, NewJob
from blixard.domain.job_io.checkpoint import HAS_CHILD_CALL
from blixard.domain.job_io.job_call import CHILD_INHERITS, CHILD_OPTIONS, ChildRequest
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.job_io.workflow_call import child_id
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import FunctionPayload, ScriptPayload
from blixard.domain.rules.child_options import (
    ChildOptions,
    apply_child_options,
    check_child_spec,
    child_option_error,
    make_child_job,
)
from blixard.domain.rules.ignored_options import find_overridden, stored_options
from blixard.domain.rules.limits import MAX_AFTER, MAX_NAME_LENGTH
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import REOPENABLE
from blixard.errors import Forbidden, IdTaken, InvalidRequest, LeaseLost, StepChanged
from blixard.protocol.jobs import SubmitRequest

SUBMIT = "submit"
EVENTS_PER_READ = 1_000


class ChildService:
    def __init__(
        self,
        jobs: JobRepository,
        events: EventRepository,
        placement: PlacementService,
        submissions: SubmissionService,
        workflows: WorkflowService,
        steps: StepService,
    ) -> None:
        self._jobs = jobs
        self._events = events
        self._placement = placement
        self._submissions = submissions
        self._workflows = workflows
        self._steps = steps

    def handlers(self) -> CallHandlers:
        return {SUBMIT: self.submit, CHILD_OPTIONS: self.check_options, HAS_CHILD_CALL: self._has_child}

    async def _has_child(self, call: LeasedCall) -> bytes:
        job_id = child_id(call.ref.job_id, decode_payload(call.payload, str))
        return msgspec.json.encode(await self._jobs.find_by_id(call.ref.namespace, job_id) is not None)

    async def check_options(self, call: LeasedCall) -> bytes:
        """Return the names of the requested options that a child would not inherit.

        Only a parent that was stored before 0.10 makes this call. Raises as ``find_overridden`` does.
        """
        try:
            requested = msgspec.json.decode(call.payload, type=dict[str, object])
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"the options of a child job are malformed: {error}", field="payload") from None
        parent = await self._jobs.find_by_id(call.ref.namespace, call.ref.job_id)
        if parent is None:
            raise LeaseLost(f"job {call.ref.job_id!r} no longer exists")
        inherited = stored_options(parent.spec) | {
            "workflow": False,
            "wait_for_quota": False,
            "priority": parent.priority,
        }
        return msgspec.json.encode(find_overridden(requested, inherited, CHILD_INHERITS))

    async def submit(self, call: LeasedCall) -> bytes:
        """Submit a child job that runs a function from the parent's code, and return its id. Idempotent per key.

        Raises ``LeaseLost`` for a stale attempt, ``Conflict`` for a cancelled parent, ``LimitExceeded``,
        ``UnsafeRun`` for an option that the child cannot have, or ``InvalidRequest``.
        """
        try:
            child_request = msgspec.json.decode(call.payload, type=ChildRequest)
            options = msgspec.convert(child_request.options, ChildOptions)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"the request for a child job is malformed: {error}", field="payload") from None
        ref = call.ref
        parent = await self._jobs.find_by_id(ref.namespace, ref.job_id)
        class_info = await self._jobs.get_placement_class(ref.namespace, ref.job_id)
        placement_class = None if class_info is None else await self._placement.find_class(class_info[0])
        if parent is None or placement_class is None:
            raise LeaseLost(f"job {ref.job_id!r} no longer exists")
        if parent.spec.cleanup:  # Otherwise a cancelled workflow could keep itself alive.
            raise Forbidden("a job with cleanup=True cannot submit jobs", hint="submit them from the workflow")
        spec, job = await self._build_child(parent, child_request, options)
        lease = ParentLease(ref.job_id, call.session, ref.attempt)

        async def store(key: str) -> str:
            job_id = child_id(ref.job_id, key)
            request = SubmitRequest(spec=spec, jobs=[msgspec.structs.replace(job, id=job_id)])
            try:
                await self._submissions.submit_children(
                    ref.namespace, [request], lease, placement_class.submitter, are_inheriting=True
                )
            except IdTaken:
                # `retry --new-code` changes the spec, but an identical call still refers to the same child.
                if not _is_same_call(await self._jobs.find_by_id(ref.namespace, job_id), child_request):
                    raise
            if parent.spec.workflow:
                await self._workflows.reopen_marked(call, request)
            return job_id

        # The key of a different call at this position. Keys are printable, so a key with line breaks cannot collide
        # with a user's key.
        other_key = f"{child_request.key}\n{child_request.function}\n{bytes(child_request.arguments).hex()}"
        try:
            return msgspec.json.encode(await store(child_request.key))
        except IdTaken as conflict:
            if not await self._was_reopened_after(parent, conflict.job_id):
                conflict.hint = (
                    "an earlier attempt submitted a different call at this position; name each child with "
                    "job.child(key, …)"
                )
                raise
            if not parent.spec.workflow:  # A workflow compares the calls itself.
                await self._check_replacement(ref, conflict.job_id, child_request.function, other_key)
        return msgspec.json.encode(await store(other_key))

    async def _build_child(self, parent: Job, request: ChildRequest, options: ChildOptions) -> tuple[JobSpec, NewJob]:
        """Return the child's spec, and its job without an id. Raises ``UnsafeRun`` or ``InvalidRequest``."""
        spec = apply_child_options(_inherit_spec(parent.spec, request), options)
        spec = await self._submissions.resolve_image(parent.namespace, spec)
        check_child_spec(parent.spec, spec)
        if options.after:  # A dependency would reveal how another submitter's job ends.
            found = await self._jobs.find_many(parent.namespace, [edge.job for edge in options.after[:MAX_AFTER]])
            if others := {edge.job for edge in options.after} - {job.id for job in found if job.parent == parent.id}:
                problem = f"cannot wait for {min(others)[:MAX_NAME_LENGTH]!r}, which is not a child of its parent"
                raise child_option_error(spec.name, "after", problem, "set `after` on the parent")
        return spec, msgspec.structs.replace(
            make_child_job(spec.name, parent.priority, options),
            arguments=request.arguments,
            headers=parent.headers | request.headers,
            sequence=request.sequence,
            types=request.types,
        )

    async def _check_replacement(self, ref: AttemptRef, earlier_id: str, function: str, key: str) -> None:
        """Raise ``StepChanged`` if a new call would replace a child that has completed or still may."""
        text = f"the retry submits {function} in place of {earlier_id}, and may repeat its work"
        earlier = await self._jobs.find_by_id(ref.namespace, earlier_id)
        has_work = earlier is not None and earlier.state not in REOPENABLE
        is_stored = await self._jobs.find_by_id(ref.namespace, child_id(ref.job_id, key)) is not None
        if has_work and not is_stored and not (await self._workflows.get_run_age(ref)).is_old:
            raise StepChanged(
                text, hint="restore the earlier call, or give the new one its own key with job.child(key, …)"
            )
        await self._steps.warn(ref, WarningTopic.NEW_CODE, text)

    async def _was_reopened_after(self, parent: Job, job_id: str) -> bool:
        """Return whether a user has retried the parent since it submitted this child."""
        child = await self._jobs.find_by_id(parent.namespace, job_id)
        since, position = to_datetime(0 if child is None else child.metadata.created_at), 0
        while events := await self._events.list_for_job_after(parent.namespace, parent.id, position, EVENTS_PER_READ):
            if any(event.type is EventType.REOPENED and event.at >= since for event in events):
                return True
            position = events[-1].seq
        return False


def _is_same_call(child: Job | None, child_request: ChildRequest) -> bool:
    if child is None or not isinstance(child.spec.payload, FunctionPayload):
        return False
    return child.spec.payload.function == child_request.function and bytes(child.arguments) == bytes(
        child_request.arguments
    )


def _inherit_spec(parent: JobSpec, child_request: ChildRequest) -> JobSpec:
    """Return the parent's spec with the child's function, so that the child inherits the parent's permissions."""
    payload = parent.payload
    if not isinstance(payload, FunctionPayload | ScriptPayload):
        raise InvalidRequest("only Python jobs can submit child jobs", field="function")
    child_payload = FunctionPayload(
        function=child_request.function, bundle=payload.bundle, encoding=child_request.encoding
    )
    name = f"{parent.name.rpartition('.')[0]}.{child_request.function.rpartition(':')[2]}".lstrip(".")
    return msgspec.structs.replace(parent, name=name, payload=child_payload, workflow=False, wait_for_quota=False)
