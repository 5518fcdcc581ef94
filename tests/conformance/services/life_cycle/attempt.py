"""Runs a job's program, by making the job calls that the SDK makes for it."""

import msgspec

from blixard.core.services.jobs.children import SUBMIT
from blixard.domain.dependency import Dependency, On, ResultArgument
from blixard.domain.job import NewJob
from blixard.domain.job_io.job_call import ChildRequest
from blixard.domain.job_io.workflow_call import (
    ChildCalls,
    ChildEnds,
    ChildPoll,
    ChildSubmission,
    Continuation,
    FailedChild,
    MapPage,
    Suspension,
    WorkflowCall,
    WorkflowState,
    child_id,
    map_identity,
)
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.rules.batch import batch_id, batch_job_id
from blixard.domain.step import FindStep, Pause, StepAnswer, StepDone
from blixard.errors import CallerError, LeaseLost
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.life_cycle import rules
from tests.conformance.services.life_cycle.functions import JOB_INSTRUCTIONS
from tests.conformance.services.life_cycle.ledger import Request
from tests.conformance.services.worker import NAMESPACE

MAP_SIZE = 2


class Exit(Exception):
    def __init__(self, outcome):
        self.outcome = outcome


def make_failure(error_type, *, retryable=True, kind=OutcomeKind.FAILED):
    return Outcome(kind=kind, error=AttemptError(type=error_type, message="", retryable=retryable))


def link_to(dependency, link):
    """Return the ``after`` and ``results`` of a job. ``link`` is a condition, or "result" to take the result."""
    if link != "result":
        return {"after": (Dependency(job=dependency, on=On(link)),)}
    return {"after": (Dependency(job=dependency),), "results": (ResultArgument(job=dependency, path=(0, 0)),)}


class Attempt:
    """A claimed job. Methods without an underscore, except ``run``, are instructions of programs."""

    def __init__(self, world, session, job, claimed):
        self.job = job
        self.claimed = claimed
        self.claimed_at = world.clock.now()
        self.outcome = None
        """How the program ended, once it has run."""
        self.continues = False
        self._world = world
        self._session = session
        self._position = 0
        self._known = {}
        self._submitted = []

    async def run(self):
        try:
            await self._run_program()
            self.outcome = Outcome(kind=OutcomeKind.COMPLETED, result=msgspec.Raw(f'"{self.job.id}"'.encode()))
        except Exit as ended:
            self.outcome = ended.outcome
        except (CallerError, LeaseLost) as error:
            self._world.lines.append(f"    a call of {self.job.id} raises {error!r}")
            self.outcome = make_failure(type(error).__name__)

    async def _run_program(self):
        if self.claimed.problem:
            raise Exit(make_failure("ResultUnavailable", retryable=False))
        rules.check_history(self.job, msgspec.json.decode(self.claimed.arguments)[0])
        if self.job.spec.workflow:
            self._workflow = await self._call(WorkflowCall.BEGIN, 0, WorkflowState)
            self._known = {child.id: child for child in self._workflow.children}
        for name, *arguments in self.job.request.program:
            await getattr(self, name)(*arguments)
            self._position += 1
        await self._wait_for_children()

    async def _call(self, kind, payload, reply_type=object, requests=None):
        world = self._world
        data = msgspec.Raw(msgspec.json.encode(payload))
        request = JobCallRequest(ref=self.claimed.ref, number=next(world.numbers), kind=kind, payload=data)
        with world.operation(requests, parent=self.job):
            reply = await world.plane.workers.call(NAMESPACE, self._session, request)
        return msgspec.json.decode(reply.payload, type=reply_type)

    # Instructions of all jobs

    async def step(self):
        position = self._position
        if not (await self._call("step", FindStep(position, "work"), StepAnswer)).is_over:
            rules.check_step(self.job, position)
            await self._call("step_done", StepDone(position, "work", 0, msgspec.Raw(b"1")))
            self.job.steps.add(position)

    async def fail_once(self):
        if not self.job.has_raised:
            await self._wait_for_children()
            raise Exit(make_failure("Flaky"))

    async def sleep(self, seconds):
        await self._pause("sleep", seconds)

    async def wait(self, seconds):
        await self._pause("wait", seconds)

    async def _pause(self, kind, seconds):
        job = self.job
        position = self._position
        if seconds is not None:
            job.wake_at.setdefault(position, self._world.clock.now() + int(seconds * 1e6))
        answer = await self._call(kind, Pause(position, "go", seconds), StepAnswer)
        job.steps.add(position)
        if not answer.is_over:
            job.awaits_signal = seconds is None
            if job.spec.workflow:
                await self._call(WorkflowCall.SUSPEND, Suspension(steps=[position]))
            raise Exit(Outcome(kind=OutcomeKind.SUSPENDED))
        if answer.signal is None:
            rules.check_wake(job, position, self._world.clock.now())

    async def submit(self, name):
        """Call ``job.submit``, whose child has this job's options."""
        job = self.job
        key = f"{job.history} {self._position}"
        job_id = child_id(job.id, key)
        if job.spec.cleanup or not self._is_wanted(job_id):
            return
        program = [each for each in self._world.choose_program(name, job) if each in JOB_INSTRUCTIONS]
        spec = msgspec.structs.replace(job.spec, name=name, workflow=False)
        requests = {job_id: Request(spec, NewJob(), tuple(program), is_inherited=True)}
        child = ChildRequest(function=f"history:{name}", arguments=msgspec.Raw(b"[0]"), key=key)
        await self._call(SUBMIT, child, requests=requests)

    # Instructions of workflows

    async def call(self, name, link):
        """Submit a child, which ``link`` makes dependent on the previous child or map."""
        key = str(self._position)
        job_id = child_id(self._workflow.scope, key)
        links = link_to(self._submitted[-1], link) if link and self._submitted else {}
        if self._is_wanted(job_id):
            request = self._world.make_request(name, parent=self.job, order=self._position, **links)
            calls = ChildCalls(request.spec, [msgspec.structs.replace(request.job, id=key)])
            await self._send(ChildSubmission([calls]), {job_id: request})
        self._submitted.append(job_id)

    async def map(self, name):
        key = str(self._position)
        batch = batch_id(map_identity(self._workflow.scope, key), 1)
        if self._is_wanted(batch):
            ids = self._world.ledger.batches[batch] = [batch_job_id(batch, index) for index in range(MAP_SIZE)]
            request = self._world.make_request(name, parent=self.job, batch=batch)
            calls = ChildCalls(request.spec, [request.job] * MAP_SIZE)
            await self._send(ChildSubmission([calls], MapPage(key, MAP_SIZE, 0)), dict.fromkeys(ids, request))
        self._submitted.append(batch)

    async def join(self):
        """Wait for the children so far, and raise if one of them has not completed."""
        ends = (await self._call(WorkflowCall.POLL, ChildPoll(self._submitted), ChildEnds)).ends
        if None in ends:
            await self._suspend(Suspension(self._submitted))
        if not all(end and end.is_completed for end in ends):
            await self._wait_for_children()

    async def continue_as_new(self):
        if self.job.history == 0:
            await self._wait_for_children()
            _, order = msgspec.json.decode(self.claimed.arguments)
            await self._call(WorkflowCall.CONTINUE, Continuation(msgspec.Raw(msgspec.json.encode([1, order]))))
            self.continues = True
            raise Exit(Outcome(kind=OutcomeKind.SUSPENDED))

    def _is_wanted(self, job_id):
        """A replay sends only the children that are new, and those that a retry has marked."""
        return job_id not in self._known or self._known[job_id].runs_again

    async def _send(self, submission, requests):
        while stopping := await self._call(WorkflowCall.SUBMIT, submission, list[str], requests):
            await self._suspend(Suspension(stopping))

    async def _suspend(self, until):
        if await self._call(WorkflowCall.SUSPEND, until):
            raise Exit(Outcome(kind=OutcomeKind.SUSPENDED))

    async def _wait_for_children(self):
        """Make a workflow's final wait, and fail if a child has."""
        if not self.job.spec.workflow or not self.job.children:
            return
        await self._suspend(Suspension())
        if failed := await self._call(WorkflowCall.FAILURES, 0, list[FailedChild]):
            for child in failed:
                rules.check_child_failure(self._world.ledger.jobs[child.id])
            raise Exit(make_failure("ChildFailed"))
