"""What users do with the jobs of sequences. Each public method is an action of a history."""

import hashlib

import msgspec

from blixard.domain.dependency import Dependency, On
from blixard.domain.job import NewJob
from blixard.domain.rules.batch import batch_job_id
from blixard.domain.state_machine import REOPENABLE
from blixard.domain.unique import Unique, UniquePolicy
from blixard.errors import Conflict, InvalidRequest, InvalidTransition, UnsafeRun
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs import GraphRequest, JobFilter, OpenBatchRequest, SubmitRequest
from tests.conformance.services.life_cycle.rules import require
from tests.conformance.services.sequences.model import VISIBLE, Job, is_contradictory
from tests.conformance.services.sequences.world import FUNCTIONS, HOUR, KEYS, NAMESPACES, QUEUES
from tests.support.bulk import run_bulk

MAP_SIZE = 4
MAP_PAGE = 2
NOT_RETRIED = (InvalidTransition, UnsafeRun)


class User:
    def __init__(self, world):
        self._world = world
        self._plane = world.plane
        self._model = world.model
        self._chance = world.chance
        self._last_request = None
        self._maps = []

    def _draw_namespace(self):
        return NAMESPACES[self._world.happens(0.15)]

    def _draw_job(self, *states):
        jobs = self._model.list_jobs(*states)
        return self._chance.choice(jobs) if jobs else None

    def _list_maps(self, namespace):
        stored = {job.id for job in self._model.list_jobs() if job.namespace == namespace}
        return [batch for (space, batch), ids in self._model.maps.items() if space == namespace and stored & set(ids)]

    async def submit(self):
        """Submit jobs of one or more functions, which may depend on stored jobs and on each other in any order."""
        world = self._world
        namespace = self._draw_namespace()
        earlier = [job.id for job in self._model.list_jobs() if job.namespace == namespace][-3:]
        earlier += self._list_maps(namespace)[-1:]
        jobs = []
        for _ in range(self._chance.choice([1, 1, 2, 3, 4])):
            jobs.append(world.draw_job(f"j{next(world.numbers)}", world.draw_key(), earlier))
            earlier.append(jobs[-1].id)
        if world.happens(0.25):
            unique = Unique(key="u", policy=self._chance.choice(list(UniquePolicy)))
            jobs[-1] = msgspec.structs.replace(jobs[-1], unique=unique)
        if world.happens(0.2):
            jobs[-1] = msgspec.structs.replace(jobs[-1], priority=5)
        self._chance.shuffle(jobs)
        cut = self._chance.randrange(len(jobs))
        parts = [part for part in (jobs[:cut], jobs[cut:]) if part]
        requests = [SubmitRequest(spec=world.draw_spec(is_workflow=world.happens(0.3)), jobs=part) for part in parts]
        await self._send(namespace, requests)

    async def resubmit(self):
        """Repeat the last request, with a further job."""
        if self._last_request is not None:
            world = self._world
            namespace, requests = self._last_request
            job = world.draw_job(f"j{next(world.numbers)}", world.draw_key())
            longer = [*requests, SubmitRequest(spec=requests[0].spec, jobs=[job])]
            await self._send(namespace, longer, InvalidRequest)  # A dependency may have been deleted since.

    async def _send(self, namespace, requests, *refusals):
        world = self._world
        self._last_request = (namespace, requests)
        expected = [world.expect(namespace, job.id, part.spec, job) for part in requests for job in part.jobs]
        is_impossible = is_contradictory(expected)
        async with world.operation("submit", expected, refusals=(Conflict, *refusals), is_impossible=is_impossible):
            if len(requests) == 1:
                await self._plane.submissions.submit(namespace, requests[0])
            else:
                await self._plane.submissions.submit_graph(namespace, GraphRequest(requests=requests))

    async def map(self):
        """Start a map, or resume one, which also retries its failed jobs."""
        world = self._world
        if not self._maps or world.happens(0.4):
            jobs = [world.draw_job(None, world.draw_key()) for _ in range(MAP_SIZE)]
            identity = hashlib.sha256(str(next(world.numbers)).encode()).hexdigest()
            self._maps.append((self._draw_namespace(), identity, world.draw_spec(is_workflow=False), jobs))
        namespace, identity, spec, jobs = self._maps[-1]
        batch = None
        async with world.operation("open a map", is_impossible=None):
            opening = OpenBatchRequest(name=spec.name, identity=identity, total=MAP_SIZE)
            batch = await self._plane.batches.open_batch(namespace, opening)
            self._model.maps[namespace, batch.id] = [batch_job_id(batch.id, index) for index in range(MAP_SIZE)]
            if batch.submitted < MAP_SIZE:
                self._model.incomplete.add((namespace, batch.id))
        if batch is None:
            return
        for first in range(batch.submitted, MAP_SIZE, MAP_PAGE):
            page = jobs[first : first + MAP_PAGE]
            ids = [batch_job_id(batch.id, first + index) for index in range(len(page))]
            expected = [world.expect(namespace, job_id, spec, job) for job_id, job in zip(ids, page, strict=True)]
            async with world.operation("submit a page", expected):
                request = SubmitRequest(spec=spec, jobs=page, batch=batch.id, first_index=first)
                await self._plane.submissions.submit(namespace, request)
                if first + MAP_PAGE >= MAP_SIZE:
                    self._model.incomplete.remove((namespace, batch.id))

    async def follow_map(self):
        """Submit a job that waits for the newest map, often in one of that map's sequences."""
        world = self._world
        namespace = self._draw_namespace()
        for batch in self._list_maps(namespace)[-1:]:
            after = (Dependency(job=batch, on=self._chance.choice([On.COMPLETED, On.ENDED])),)
            job = NewJob(id=f"j{next(world.numbers)}", sequence=world.draw_key(), after=after)
            await self._send(namespace, [SubmitRequest(spec=world.draw_spec(is_workflow=False), jobs=[job])])

    async def cancel(self):
        if job := self._draw_job("blocked", "pending", "claimed", "in_progress"):
            await self.cancel_job(job)

    async def cancel_workflow(self):
        """Cancel a workflow that has unfinished children, which other actions would seldom hit."""
        parents = [job.parent for job in self._model.list_unfinished() if job.parent and job.parent.is_workflow]
        if workflows := [job for job in parents if not job.is_finished]:
            await self.cancel_job(self._chance.choice(workflows))

    async def cancel_job(self, job):
        async with self._world.operation(f"cancel {job.id}"):
            await self._plane.commands.cancel_job(job.namespace, job.id)

    async def retry(self):
        if job := self._draw_job("failed", "cancelled"):
            is_impossible = None if self._model.waits_for_itself(job, is_certain=False, is_retried=True) else False
            async with self._world.operation(f"retry {job.id}", refusals=NOT_RETRIED, is_impossible=is_impossible):
                await self._plane.commands.retry_job(job.namespace, job.id)

    async def retry_pipeline(self):
        if job := self._draw_job("failed", "cancelled"):
            async with self._world.operation(
                f"retry the pipeline of {job.id}", refusals=NOT_RETRIED, is_impossible=None
            ):
                await self._plane.new_code.retry(job.namespace, job.id, NewCodeRequest())

    async def rerun(self):
        if job := self._draw_job():
            copy = Job(job.namespace, f"j{next(self._world.numbers)}", job.key, job.is_workflow)
            async with self._world.operation(f"rerun {job.id} as", [copy], refusals=(InvalidRequest,)):
                await self._plane.submissions.rerun(job.namespace, job.id, copy.id)

    async def retry_matching(self):
        await self._run_bulk("retry", REOPENABLE, spread=self._chance.choice([None, None, HOUR]))

    async def cancel_matching(self):
        await self._run_bulk("cancel")

    async def move_matching(self):
        await self._run_bulk("move", to_queue=self._chance.choice(QUEUES))

    async def delete_matching(self):
        await self._run_bulk("delete", children=self._world.happens(0.5))

    async def _run_bulk(self, action, states=(), **options):
        namespace = self._draw_namespace()
        choices = {"sequence": KEYS, "name": FUNCTIONS, "queue": QUEUES}
        fields = {field: self._chance.choice(values) for field, values in choices.items() if self._world.happens(0.4)}
        keys = {job.id: job.key for job in self._model.list_jobs() if job.namespace == namespace}
        where = JobFilter(states=states, **fields)
        async with self._world.operation(f"{action} {fields} in {namespace}"):
            reply = await run_bulk(self._plane, action, where, namespace=namespace, **options)
        if where.sequence and not options.get("children"):
            others = [job.id for job in reply.samples if keys[job.id] != where.sequence]
            require(not others, VISIBLE, f"the filter also selects {others}")

    async def inspect(self):
        """List one sequence, and ask for the explanation of some blocked jobs."""
        namespace = self._draw_namespace()
        key = self._chance.choice(KEYS)
        pages = [await self._plane.queries.jobs(namespace, JobFilter(sequence=key))]
        while pages[-1].cursor:
            pages.append(await self._plane.queries.jobs(namespace, JobFilter(sequence=key), cursor=pages[-1].cursor))
        listed = {job.id: job.sequence for page in pages for job in page.jobs}
        expected = {job.id: key for job in self._model.list_jobs() if (job.namespace, job.key) == (namespace, key)}
        require(listed == expected, VISIBLE, f"the sequence {key} has {sorted(expected)}, but lists {sorted(listed)}")
        blocked = self._model.list_jobs("blocked")
        for job in self._chance.sample(blocked, min(len(blocked), 3)):
            self._model.check_why(job, await self._plane.queries.why(job.namespace, job.id))
