"""What a user does with jobs. Each request names the refusals that are valid replies to it."""

import contextlib
import dataclasses
import datetime as dt
import hashlib

import msgspec

from blixard.domain.job_limits import LimitRule, WhenOver
from blixard.domain.rules.batch import batch_id, batch_job_id
from blixard.domain.schedule import DEFAULT_MAX_MISSED, MissedPolicy, OverlapPolicy, Schedule, Timing
from blixard.domain.state_machine import JobState
from blixard.errors import BlixardError, Conflict, InvalidRequest, InvalidTransition, NotFound, QuotaExceeded, UnsafeRun
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs import JobFilter, OpenBatchRequest, SignalRequest, SubmitRequest
from blixard.protocol.limits import FunctionName
from blixard.protocol.route import Scope
from blixard.protocol.schedules import BackfillRequest, PutScheduleRequest, RunScheduleRequest
from blixard.protocol.tokens import CreateTokenRequest
from tests.conformance.services.life_cycle import rules
from tests.conformance.services.life_cycle.attempt import MAP_SIZE, link_to
from tests.conformance.services.life_cycle.functions import ORDERS, START, TOKENS
from tests.conformance.services.worker import NAMESPACE
from tests.support.bulk import run_bulk

SCHEDULE = "nightly"
UNIQUE_OPTIONS = ("unique_key", "unique_scope", "unique_policy")
CANCELLED_BY_USER = "a user cancelled it"
NOT_ADMITTED = (QuotaExceeded, NotFound, InvalidRequest)
"""A quota is full, a limit or dependency was removed, or the drawn options contradict each other."""


class User:
    def __init__(self, world):
        self._world = world
        self._actors = {}

    async def create_tokens(self):
        for name in TOKENS:
            made = await self._plane.tokens.create(NAMESPACE, CreateTokenRequest(name=name, scopes=(Scope.SUBMIT,)))
            self._actors[name] = (await self._plane.tokens.authenticate(made.secret)).actor

    @property
    def _plane(self):
        return self._world.plane

    @contextlib.contextmanager
    def request(self, text, requests=None, *, is_manual=False, refusals=()):
        """Log and observe the enclosed request, which may raise ``refusals``. Yield the list of its changes."""
        self._world.log(text)
        with self._world.operation(requests, is_manual=is_manual) as changes:
            try:
                yield changes
            except refusals as error:
                self._world.lines.append(f"    refused: {error!r}")

    async def submit(self, name, dependency=None, link=None):
        """Submit a job and return its id."""
        world = self._world
        number = next(world.numbers)
        job_id = f"j{number}"
        token = TOKENS[number // len(ORDERS) % len(TOKENS)]
        links = link_to(dependency, link) if dependency else {}
        request = world.make_request(name, order=number, token=token, **links)
        job = msgspec.structs.replace(request.job, id=job_id)
        blocked = [other for other in world.ledger.list_unfinished() if other.state == "blocked"]
        with self.request(
            f"submit {name} as {job_id}" + f" after {dependency} ({link})" * bool(dependency),
            {job_id: request},
            refusals=(*NOT_ADMITTED, Conflict),
        ):
            submission = SubmitRequest(spec=request.spec, jobs=[job])
            await self._plane.submissions.submit(NAMESPACE, submission, actor=self._actors[token])
        if job_id in world.ledger.jobs:
            rules.check_admission(world.ledger, world.ledger.jobs[job_id], blocked, world.clock.now())
        return job_id

    async def map(self, name, *, is_uneven=False):
        """Start the map of a function, or resume it. If it ``is_uneven``, its last job fails once."""
        identity = hashlib.sha256(name.encode()).hexdigest()
        batch = batch_id(identity, 1)
        ids = self._world.ledger.batches[batch] = [batch_job_id(batch, index) for index in range(MAP_SIZE)]
        request = self._world.make_request(name, batch=batch, omit=UNIQUE_OPTIONS)
        requests = dict.fromkeys(ids, request)
        if is_uneven:
            requests[ids[-1]] = dataclasses.replace(request, program=(("fail_once",), *request.program))
        with self.request(
            f"map {name}" + ", whose last job fails once" * is_uneven, requests, is_manual=True, refusals=NOT_ADMITTED
        ):
            opening = OpenBatchRequest(name=name, identity=identity, total=MAP_SIZE)
            first = (await self._plane.batches.open_batch(NAMESPACE, opening)).submitted
            if jobs := [request.job] * (MAP_SIZE - first):
                page = SubmitRequest(spec=request.spec, jobs=jobs, batch=batch, first_index=first)
                await self._plane.submissions.submit(NAMESPACE, page)

    async def read_batches(self):
        for batch in self._world.ledger.batches:
            with contextlib.suppress(BlixardError):
                first = await self._plane.queries.batch_results(NAMESPACE, batch)
                rest = await self._plane.queries.batch_results(NAMESPACE, batch, after=first.position)
                if rest.done:
                    rules.check_batch_results(self._world.ledger, batch, first.results + rest.results)

    async def put_schedule(self, name, options):
        request = self._world.make_request(name, omit=(*UNIQUE_OPTIONS, "run_at"))
        schedule = Schedule(
            spec=request.spec,
            job=request.job,
            timing=Timing(cron=options["schedule"], timezone=options["timezone"]),
            missed=MissedPolicy(options["missed"]),
            max_missed=options["max_missed"] if options["missed"] == MissedPolicy.ALL else DEFAULT_MAX_MISSED,
            overlap=OverlapPolicy(options["overlap"]),
            jitter=options["jitter"],
        )
        with self.request(f"schedule {name} with {options}", refusals=NOT_ADMITTED):
            await self._plane.schedules.put(NAMESPACE, SCHEDULE, PutScheduleRequest(schedule=schedule))
            self._world.ledger.schedule = request
            self._world.ledger.forbids_overlap = schedule.overlap is OverlapPolicy.SKIP

    async def run_schedule(self):
        run = RunScheduleRequest(run=f"{next(self._world.numbers):026}")
        with self.request("run the schedule", refusals=NOT_ADMITTED):
            await self._plane.schedules.run(NAMESPACE, SCHEDULE, run)

    async def backfill(self):
        ticks = BackfillRequest(since=START - dt.timedelta(days=2), until=START)
        with self.request("backfill", refusals=NOT_ADMITTED):
            await self._plane.schedules.backfill(NAMESPACE, SCHEDULE, ticks)

    async def signal(self, job):
        with self.request(f"signal {job.id}"):
            await self._plane.steps.signal(NAMESPACE, job.id, SignalRequest(name="go"))
        job.awaits_signal = False

    async def cancel(self, job):
        was_stopped = job.is_stopped
        with self.request(f"cancel {job.id}"):
            await self._plane.commands.cancel_job(NAMESPACE, job.id)
        if not was_stopped:
            self._note_cancelled(job)

    @staticmethod
    def _note_cancelled(job):
        job.needs_user = CANCELLED_BY_USER
        job.may_repeat = False

    async def retry(self, job, *, pipeline):
        with self.request(
            f"retry {job.id}" + " with its pipeline" * pipeline, is_manual=True, refusals=(InvalidTransition, UnsafeRun)
        ):
            if pipeline:
                await self._plane.new_code.retry(NAMESPACE, job.id, NewCodeRequest())
            else:
                await self._plane.commands.retry_job(NAMESPACE, job.id)
            job.due_at = job.backoff_until = 0
        rules.check_unique_key(self._world.ledger, self._world.clock.now())

    async def list_matching(self, where):
        ledger = self._world.ledger
        stored = ledger.list_stored()
        if where.parent is not None:
            return [job for job in stored if job in ledger.jobs[where.parent].children and job.matches(where)]
        matched = [job for job in stored if job.matches(where)]
        self._world.log(f"list {describe_filter(where)}")
        pages = [await self._plane.queries.jobs(NAMESPACE, where)]
        while pages[-1].cursor:
            pages.append(await self._plane.queries.jobs(NAMESPACE, where, cursor=pages[-1].cursor))
        rules.check_listing(matched, [job for page in pages for job in page.jobs])
        return matched

    async def cancel_matching(self, where):
        selectable = [job for job in await self.list_matching(where) if not job.is_finished]
        matched = [job for job in selectable if not job.is_stopped]
        with self.request(f"cancel {describe_filter(where)}") as changes:
            rules.check_selection(selectable, await run_bulk(self._plane, "cancel", where))
        rules.check_bulk_cancel(matched, changes, is_named=bool(where.parent or where.batch))
        for job in matched:
            if job.is_stopped and job.status.error != "ParentEnded":
                self._note_cancelled(job)

    async def retry_matching(self, where, spread=None):
        selectable = [job for job in await self.list_matching(where) if job.state in {"failed", "cancelled"}]
        replaced = [job for job in selectable if job.status.error == "Replaced"]
        matched = [job for job in selectable if job not in replaced]
        if where.parent is None and where.batch is None:  # Such a filter leaves children to their workflow.
            matched = [job for job in matched if job.parent is None or not job.parent.spec.workflow]
        ended = msgspec.structs.replace(where, states=(JobState.FAILED, JobState.CANCELLED))
        with self.request(
            f"retry {describe_filter(where)}" + f" over {spread} s" * bool(spread), is_manual=True
        ) as changes:
            reply = await run_bulk(self._plane, "retry", ended, spread=spread)
        rules.check_selection(selectable, reply)
        rules.check_bulk_retry(self._world.ledger, matched, changes, reply)
        rules.check_unique_key(self._world.ledger, self._world.clock.now())
        rules.check_skipped(replaced, changes, reply)
        if spread:
            await self._record_spread([change.job for change in changes if change.is_reopening], spread)

    async def _record_spread(self, jobs, seconds):
        now = self._world.clock.now()
        starts = {job: (await self._plane.queries.find_by_id(NAMESPACE, job.id)).metadata.run_at for job in jobs}
        rules.check_spread(starts, now, now + seconds * 1e6)
        for job, start in starts.items():
            job.backoff_until = start
            job.reopened_at = now + seconds * 10**6

    async def move_matching(self, where, queue):
        ledger = self._world.ledger
        before = {job: job.spec.queue for job in ledger.list_stored()}
        selectable = await self.list_matching(where)
        matched = []
        is_strict = ledger.limits.get(("queue", queue), LimitRule()).when_over is not WhenOver.QUEUE
        with self.request(
            f"move {describe_filter(where)} to {queue}", refusals=InvalidRequest if is_strict else ()
        ) as changes:
            await run_bulk(self._plane, "move", where, to_queue=queue)
            matched = selectable
        ledger.has_moves = True
        self._world.observe_queues()
        rules.check_move(ledger, matched, queue, before, changes)

    async def delete_matching(self, where, *, children):
        stored = self._world.ledger.list_stored()
        matched = await self.list_matching(where)
        with self.request(f"delete {describe_filter(where)}" + " with children" * children):
            self._world.is_erasing = True
            reply = await run_bulk(self._plane, "delete", where, children=children)
        rules.check_bulk_deletion(self._world.ledger, stored, matched, reply, children=children)

    async def set_function_paused(self, name, *, is_paused):
        pauses = self._plane.function_pauses
        with self.request(
            f"{'pause' if is_paused else 'resume'} function {name}", refusals=NotFound if is_paused else ()
        ):
            await (pauses.pause if is_paused else pauses.resume)(NAMESPACE, FunctionName(name=name))
            self._world.ledger.paused_functions ^= {name}


def describe_filter(where):
    return "everything" if where == JobFilter() else msgspec.to_builtins(where)
