"""One call for each kind of wait, and a count of its wakeups."""

import asyncio
from collections import Counter

import msgspec

from blixard import LimitRule
from blixard.core.services.dispatch import standby
from blixard.core.services.waiting import shared_check, subscriptions
from blixard.core.storage.database import Statement
from blixard.domain.event import EventType, SandboxEvent
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX
from blixard.domain.job import NewJob
from blixard.domain.job_io.workflow_call import ChildCalls, ChildPoll, ChildSubmission, WorkflowCall
from blixard.domain.job_limits import Limit
from blixard.domain.lease import FinishedAttempt
from blixard.protocol.events import EventFilter
from blixard.protocol.jobs import OpenBatchRequest, SubmitRequest
from blixard.protocol.jobs.published import PublishedQuery
from blixard.protocol.workers import JobCallRequest
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, completed, failed, make_spec, submit
from tests.waiting import PATIENCE, until_async

WAITERS = 4
CHANGES = 6


class Crowd:
    """Counts the waits of calls. None times out, so a lost wakeup fails the test."""

    def __init__(self, monkeypatch):
        self.waiting = 0
        self.wakeups = Counter()
        self.tasks = []
        monkeypatch.setattr(standby, "SMALL_FLEET", 100)
        for module in (subscriptions, shared_check):
            monkeypatch.setattr(module, "FEW_WAITERS", 0)
            monkeypatch.setattr(module, "IDLE_TIMEOUT", 2 * PATIENCE)
        for owner, position in ((subscriptions.Subscriptions, 2), (shared_check.SharedCheck, 3)):
            monkeypatch.setattr(owner, "wait", self._count(owner.wait, position))

    def _count(self, wait, position):
        async def counted(*arguments):
            self.waiting += 1
            try:
                return await wait(*arguments[:position], 2 * PATIENCE, *arguments[position + 1 :])
            finally:
                self.waiting -= 1
                self.wakeups[asyncio.current_task()] += 1

        return counted

    async def start(self, calls):
        self.tasks = [asyncio.ensure_future(call) for call in calls]
        await until_async(lambda: self.waiting == len(self.tasks) or any(task.done() for task in self.tasks))
        assert not [task.result() for task in self.tasks if task.done()]

    async def result(self, index=0):
        return await asyncio.wait_for(self.tasks[index], PATIENCE)

    async def close(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


class Subject:
    """A queue with a worker. Each ``for_`` method returns a call that waits, and a function that ends the wait."""

    def __init__(self, reader, writer, name):
        self.reader = reader
        self.writer = writer
        self.name = name
        self.spec = make_spec(name, queue=name)
        self.worker = ScriptedWorker(writer, f"session_{name}", msgspec.structs.replace(OFFER, queues=(name,)))

    async def submit(self):
        return (await submit(self.writer, spec=self.spec))[0]

    async def start(self):
        await self.submit()
        return await self.worker.claim_one()

    async def finish(self):
        await self.worker.finish(await self.worker.claim_one())

    async def submit_batch(self):
        request = OpenBatchRequest(name=self.name, identity="ab" * 32, total=1, fresh=True)
        batch = (await self.writer.batches.open_batch(NAMESPACE, request)).id
        jobs = SubmitRequest(spec=self.spec, jobs=[NewJob()], batch=batch, first_index=0)
        await self.writer.submissions.submit(NAMESPACE, jobs)
        return batch

    def call(self, plane, ref, kind, payload):
        request = JobCallRequest(ref=ref, number=1, kind=kind, payload=msgspec.Raw(msgspec.json.encode(payload)))
        return plane.workers.call(NAMESPACE, self.worker.session, request)

    async def follow(self, namespace=NAMESPACE, **fields):
        where = EventFilter(**fields)
        after = await self.reader.events.start_position(namespace, where, None, follow=True)
        return self.reader.events.next_page(namespace, where, after, wait=60)

    async def stream(self, job_id):
        return (await self.reader.streams.read(self.reader.queries, NAMESPACE, job_id, wait=60)).page

    def sync(self, **fields):
        return self.reader.workers.sync(NAMESPACE, self.worker.request(wait=3, **fields))

    async def for_jobs(self):
        return self.reader.queries.wait(NAMESPACE, [await self.submit(), await self.submit()], wait=60), self.finish

    async def for_batch(self):
        return self.reader.queries.batch_results(NAMESPACE, await self.submit_batch(), wait=60), self.finish

    async def for_log_of_pending_job(self):
        return self.reader.logs.read(NAMESPACE, await self.submit(), wait=60), self.finish

    async def for_log_of_failing_attempt(self):
        self.spec = msgspec.structs.replace(self.spec, retry=msgspec.structs.replace(self.spec.retry, retries=1))
        ref = await self.start()
        return self.reader.logs.read(NAMESPACE, ref.job_id, wait=60), lambda: self.worker.finish(ref, failed())

    async def for_stream_of_pending_job(self):
        return self.stream(await self.submit()), self.finish

    async def for_stream_value(self):
        ref = await self.start()
        return self.stream(ref.job_id), lambda: self.call(self.writer, ref, "yield", {"position": 0, "value": 1})

    async def for_stream_end(self):
        ref = await self.start()
        return self.stream(ref.job_id), lambda: self.worker.finish(ref)

    async def for_published_value(self):
        ref, plane = await self.start(), self.reader
        reading = plane.published.read(plane.queries, NAMESPACE, ref.job_id, PublishedQuery(key="a", wait=60))
        return reading, lambda: self.call(
            self.writer, ref, "publish", {"key": "a", "value": 1, "number": 0, "mark": ""}
        )

    async def for_events_of_job(self):
        return await self.follow(job=await self.submit()), self.worker.claim_one

    async def for_events_of_batch(self):
        return await self.follow(batch=await self.submit_batch()), self.worker.claim_one

    async def for_events_of_name(self):
        return await self.follow(name=self.name), self.submit

    async def for_events_of_type(self):
        job_id = await self.submit()
        call = await self.follow(types=(EventType.CANCELLED,))
        return call, lambda: self.writer.commands.cancel_job(NAMESPACE, job_id)

    async def for_events_of_sandbox(self):
        box = SANDBOX_ID_PREFIX + self.name
        event = SandboxEvent(namespace=NAMESPACE, id=box, name=None, type=EventType.PAUSED, at=1)
        return await self.follow(job=box), lambda: self.writer.events.add([event])

    async def for_events_of_namespace(self):
        event = SandboxEvent(namespace=self.name, id="box", name=None, type=EventType.PAUSED, at=1)
        return await self.follow(self.name, sandboxes=True), lambda: self.writer.events.add([event])

    async def for_claim(self):
        return self.sync(want=1), self.submit

    async def fill_limit(self, key="", **rule):
        """Start a job, and submit one that a limit holds back."""
        await self.writer.limits.set(NAMESPACE, self.name, LimitRule(**rule))
        self.spec = msgspec.structs.replace(self.spec, limits=(Limit(self.name, key),))
        ref = await self.start()
        await self.submit()
        return ref

    def finish_beside_sync(self, ref):
        """Report an outcome without a sync, which would interrupt the waiting one."""
        request = self.worker.request(finished=[FinishedAttempt(ref=ref, outcome=completed())])
        return self.writer.commands.update_job_status(NAMESPACE, request)

    async def for_place_in_limit(self, key=""):
        ref = await self.fill_limit(key, concurrency=1)
        return self.sync(want=1), lambda: self.finish_beside_sync(ref)

    async def for_place_of_key(self):
        return await self.for_place_in_limit("key")

    async def for_removed_rate(self):
        await self.fill_limit(rate="1/h")
        return self.sync(want=1), lambda: self.writer.limits.remove(NAMESPACE, self.name)

    async def for_resumed_queue(self):
        await self.submit()
        await self.writer.limits.pause(NAMESPACE, self.name)
        return self.sync(want=1), lambda: self.writer.limits.resume(NAMESPACE, self.name)

    async def for_cancellation(self):
        ref = await self.start()
        return self.sync(), lambda: self.writer.commands.cancel_job(NAMESPACE, ref.job_id)

    async def for_recall(self):
        await self.start()
        return self.sync(heeds_recalls=True), lambda: self.writer.limits.pause(NAMESPACE, self.name)

    async def for_drain(self):
        return self.sync(), lambda: self.writer.workers.drain(NAMESPACE, self.worker.session)

    async def for_child(self):
        await submit(self.writer, spec=msgspec.structs.replace(self.spec, workflow=True))
        ref = await self.worker.claim_one()
        child = ChildSubmission([ChildCalls(self.spec, [NewJob(id="key")])])
        await self.call(self.writer, ref, WorkflowCall.SUBMIT, child)
        running = await self.worker.claim_one()
        call = self.call(self.reader, ref, WorkflowCall.POLL, ChildPoll([running.job_id], 0.5))
        return call, lambda: self.worker.finish(running)


KINDS = [name for name in vars(Subject) if name.startswith("for_")]


async def check_wakeups(crowd, reader, writer, kind):
    other, *subjects = [Subject(reader, writer, f"{kind}{number}") for number in range(WAITERS + 1)]
    for subject in (other, *subjects):
        await subject.worker.register()
    calls, endings = zip(*[await getattr(subject, kind)() for subject in subjects], strict=True)
    await reader.database.write(Statement("catch_up", "DELETE FROM events WHERE 0"))
    crowd.wakeups.clear()
    await crowd.start(calls)
    for _ in range(CHANGES):
        await other.submit()
        await other.finish()
    assert max(crowd.wakeups.values(), default=0) <= 1, "only the start of the shared task may wake a call"
    for index, end in enumerate(endings):
        await end()
        await crowd.result(index)
    assert not reader._core.subscriptions._by_subject
    assert not reader._core.subscriptions._types
