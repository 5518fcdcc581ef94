"""A control plane whose jobs are observed after each operation, and compared with the model."""

import contextlib
import itertools
from unittest import mock

from blixard.core.services.maintenance.pruner import Pruner
from blixard.core.storage.database import Statement
from blixard.domain.dependency import Dependency, On
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Limit, LimitRule
from blixard.domain.requirements import JobRequirements
from blixard.domain.retry import RetryPolicy
from blixard.errors import InvalidRequest
from tests.conformance.services.life_cycle.rules import require
from tests.conformance.services.sequences.model import REFUSED, Job, Model
from tests.conformance.services.worker import NAMESPACE, make_spec

NAMESPACES = (NAMESPACE, "neighbor")
KEYS = ("a", "b", "c")
QUEUES = ("default", "other")
LIMIT = "api"
FUNCTIONS = ("f", "g")
HOUR = 3600
DAY = 24 * HOUR
TABLES = (
    "jobs",
    "job_sequences",
    "sequence_places",
    "dependencies",
    "settling",
    "deferred_retries",
    "released_keys",
    "place_borrowers",
)
"""Pruning must empty these."""
OBSERVE = Statement("observe", "SELECT namespace, id, state, finished_at, error ->> 'type' FROM jobs")


class World:
    def __init__(self, plane, clock, chance):
        self.plane = plane
        self.chance = chance
        self.model = Model()
        self.numbers = itertools.count(1)
        self.lines = []
        """The history so far, for people."""
        self.is_resolved = True
        """Whether each operation must release the next jobs itself, and cannot leave that to maintenance."""
        self._clock = clock
        self._crash = contextlib.ExitStack()

    def happens(self, probability):
        return self.chance.random() < probability

    async def set_limits(self):
        """Give some queues, and each key of a named limit, few places."""
        for namespace in NAMESPACES:
            await self.plane.limits.set(namespace, LIMIT, LimitRule(concurrency=1))
            for queue in QUEUES:
                if concurrency := self.chance.choice([None, 1, 1, 2]):
                    await self.plane.limits.set_queue(namespace, queue, LimitRule(concurrency=concurrency))

    def draw_spec(self, *, is_workflow, is_child=False):
        options = {"queue": self.chance.choice(QUEUES), "workflow": is_workflow, "requirements": JobRequirements()}
        options["retry"] = RetryPolicy(retries=self.chance.choice([0, 0, 1]), delay=10, jitter=0)
        if self.happens(0.15):
            options[self.chance.choice(["expires", "total_timeout"])] = HOUR
        if not (is_child and is_workflow) and self.happens(0.3):
            options["limits"] = (Limit(LIMIT, self.chance.choice(KEYS[:2])),)
        if is_child and not is_workflow and self.happens(0.3):
            options["cleanup"] = True  # It outlives the cancellation of its workflow.
        return make_spec(self.chance.choice(FUNCTIONS), **options)

    def draw_key(self):
        return self.chance.choice([*KEYS, KEYS[0], KEYS[0], None])

    def draw_job(self, job_id, key, earlier=()):
        """Return a job, which may depend on some of the ids ``earlier``."""
        count = min(len(earlier), self.chance.choice([0, 0, 0, 1, 1, 2]))
        conditions = [On.COMPLETED, On.ENDED, On.ENDED, On.FAILED]
        after = [
            Dependency(job=other, on=self.chance.choice(conditions)) for other in self.chance.sample(earlier, count)
        ]
        delay = 60 if self.happens(0.15) else None
        return NewJob(id=job_id, sequence=key, after=tuple(after), delay=delay, priority=self.chance.choice([0, 0, -1]))

    @staticmethod
    def expect(namespace, job_id, spec, job, parent=None):
        """Return the model's record of a job that is about to be submitted."""
        return Job(namespace, job_id, job.sequence, spec.workflow, tuple(edge.job for edge in job.after), parent)

    @contextlib.asynccontextmanager
    async def operation(self, text, requested=(), *, refusals=(), is_impossible=False):
        """Observe and check the effects of the enclosed call, which may store the jobs ``requested``.

        It may raise ``refusals``. It must be refused if it ``is_impossible``, and may be if that is None.
        """
        self._clock.advance(0.001)
        described = [f"{job.id}[{job.key}]{'*' * job.is_workflow}{list(job.after) or ''}" for job in requested]
        self.lines.append(" ".join([text, *described]))
        try:
            yield
        except (InvalidRequest, *refusals) as error:
            self.lines.append(f"    refused: {error!r}")
            if getattr(error, "field", None) == "sequence":
                require(is_impossible is not False, REFUSED, "a valid request was refused")
                self.model.seen["refused"] += 1
                requested = ()
            elif not isinstance(error, refusals):
                raise
        else:
            require(not is_impossible, REFUSED, "a request was accepted, although its jobs wait for each other")
        rows = {(row[0], row[1]): tuple(row[2:]) for row in await self.plane.database.read(OBSERVE)}
        for job in self.model.observe(rows, requested):
            self.lines.append(f"    {job.namespace}/{job.id}[{job.key}] is {job.state}")
        self.model.check_safety()
        if self.is_resolved:
            self.model.check_liveness()

    async def crash(self):
        """Until the next maintenance pass, the server dies between each commit and the call of the resolver."""
        self.lines.append("the server starts to crash")
        self.is_resolved = False
        self._crash.enter_context(mock.patch.object(self.plane._core.dependency_resolver, "resolve", mock.AsyncMock()))

    async def maintain(self, seconds=0):
        self._crash.close()
        self._clock.advance(seconds)
        async with self.operation(f"maintenance runs after {seconds} s"):
            await self.plane.maintenance.run_once()
            self.is_resolved = True

    async def pass_time(self):
        await self.maintain(self.chance.choice([0, 15, 15, 100, 100, 2 * HOUR]))

    async def prune(self, seconds=8 * DAY):
        await self.maintain(seconds)
        async with self.operation("the pruner runs"):
            await self.plane.maintenance.find(Pruner).run_once()
