"""What a reader holds at the end equals the stored stream, and that equals the output of the calls that counted.

Random programs run with the job's, the worker's and the server's own code, through crashes and lost replies.
``STREAM_SEEDS=200`` runs more of them.
"""

import asyncio
import concurrent.futures
import itertools
import os
import random
from types import SimpleNamespace

import msgspec
import pytest

from blixard.client.streams import StreamCursor
from blixard.core.services.jobs import streams
from blixard.domain.job_io.checkpoint import CheckpointMetadata, EncodedMetadata
from blixard.domain.job_io.job_call import ONE_WAY, JobCall
from blixard.domain.job_io.workflow_call import Continuation, WorkflowCall
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.retry import RetryPolicy
from blixard.errors import ServerUnreachable, StreamRestarted
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.local_gateway import LocalGateway
from blixard.execution.worker.held import AttemptPhase, HeldAttempt
from blixard.execution.worker.job_calls import JobCallHandler
from blixard.execution.worker.warning_log import WarningLog
from blixard.job.callers import await_as_own
from blixard.job.context import JobContext, JobInfo
from blixard.job.steps import JobSuspended
from tests.conformance.services.streams.programs import NARROW_PROGRAMS, Run, World, draw_program
from tests.conformance.services.worker import NAMESPACE, completed, failed, make_spec, submit

SEEDS = int(os.environ.get("STREAM_SEEDS", "20"))
RARE_SEEDS = (73, 126, 172, 901, 965)
"""Their programs retry a step in a replay, or crash before a skipped step's values have moved."""
GROUPS = [RARE_SEEDS, *itertools.batched(range(SEEDS), 10, strict=False)]
NEVER = -1
RETRIES = RetryPolicy(retries=100, delay=0, max_delay=0, max_lost=100)


class Crashed(BaseException):
    pass


class Reader:
    """Reads a page now and then, with nothing but its cursor. An old HTTP client omits ``since``."""

    def __init__(self, plane, job_id, *, is_old=False):
        self.plane, self.job_id, self.is_old = plane, job_id, is_old
        self.cursor = StreamCursor(self.restart)
        self.values, self.restarts = [], 0
        self.lock = asyncio.Lock()

    def restart(self):
        self.values.clear()
        self.restarts += 1

    async def read_page(self):
        async with self.lock:
            place = {"after": self.cursor.after, "since": 0 if self.is_old else self.cursor.since}
            try:
                page = (await self.plane.streams.read(self.plane.queries, NAMESPACE, self.job_id, **place)).page
            except StreamRestarted as error:
                self.cursor.restart(error)
                self.is_old = False  # Its user has got an error, and starts another one.
                return
            self.cursor.advance(page)
            self.values += map(msgspec.json.decode, page.values)
            calls = [value.partition(":")[0] for value in self.values]
            assert len(set(calls)) == len(calls), f"two runs of one call are spliced: {self.values}"

    async def read_rest(self):
        for _ in range(1000):
            await self.read_page()
            if self.cursor.has_ended:
                return self.values
        pytest.fail("the reader restarts for ever")


class Model:
    def __init__(self, plane, worker, clock, seed, program=None, fuses=None):
        self.plane, self.worker, self.clock = plane, worker, clock
        self.rng = random.Random(seed)
        self.program = program or draw_program(self.rng)
        self.fuses = fuses or self.draw_fuses()
        self.has_crashed = False
        self.world = World(self.rng)
        self.local = LocalGateway(plane, NAMESPACE)
        self.done = []
        """The output before the current history or the checkpoint."""
        self.part = 0
        self.problems = []

    def draw_fuses(self):
        """Draw each one as its attempt starts. Another order of draws would give ``RARE_SEEDS`` other crashes."""
        for _ in range(self.rng.randint(0, 6)):
            yield self.rng.randint(1, 25)

    async def read_sometimes(self):
        for reader in self.readers:
            if self.rng.random() < 0.6:
                try:
                    await reader.read_page()
                except AssertionError as error:
                    self.problems.append(error)

    async def call(self, session, request):
        reply = await self.local.call(session, request)
        await self.read_sometimes()
        return reply

    async def change_streams(self, session, batches):
        reply = await self.local.change_streams(session, batches)
        await self.read_sometimes()
        if self.rng.random() < 0.15:
            raise ServerUnreachable("the reply is lost")
        return reply

    async def run(self):
        spec = make_spec(retry=RETRIES, workflow=self.program.form == "continues")
        (job_id,) = await submit(self.plane, spec=spec)
        self.readers = [Reader(self.plane, job_id, is_old=index == 0) for index in range(3)]
        for fuse in itertools.chain(self.fuses, itertools.repeat(NEVER)):
            (claim,) = await self.worker.claim()
            attempt = Attempt(self, claim, spec, fuse)
            outcome = await attempt.run()
            self.has_crashed |= outcome.kind is OutcomeKind.LOST
            await self.worker.finish(claim.ref, outcome)
            await self.read_sometimes()
            if outcome.kind is OutcomeKind.COMPLETED:
                break
            self.clock.advance(2)
            await self.plane.maintenance.run_once()
        return job_id


class Attempt:
    """The job's channel, its checkpoint store and its backend. It crashes at its ``fuse``-th message."""

    skips_delays = True
    path = ""

    def __init__(self, model, claim, spec, fuse):
        self.model, self.claim, self.fuse = model, claim, fuse
        self.loop = asyncio.get_running_loop()
        self.held = HeldAttempt(claim, SimpleNamespace(spec=spec, backend=self, digests=()), None)
        self.held.phase = AttemptPhase.EXECUTING
        self.handler = JobCallHandler(model, model.worker.session, model.clock, lambda: None, None, WarningLog())
        self.numbers, self.replies = itertools.count(1), {}
        stored = claim.checkpoint_metadata
        self.restored = stored and msgspec.json.decode(stored, type=CheckpointMetadata)

    def send(self, number, kind, payload):
        self.fuse -= self.fuse > 0
        if self.fuse == 0:
            raise Crashed
        self.loop.call_soon_threadsafe(self.handler.handle, self.held, JobCall(number, kind, payload), self.tasks)

    def tell(self, kind, payload):
        self.send(ONE_WAY, kind, payload)

    def begin_ask(self, kind, payload):
        number, future = next(self.numbers), concurrent.futures.Future()
        self.replies[number] = future
        self.send(number, kind, payload)
        return future

    def ask(self, kind, payload):
        return self.begin_ask(kind, payload).result()

    async def ask_async(self, kind, payload):
        return await asyncio.wrap_future(self.begin_ask(kind, payload))

    def reply(self, ref, reply):
        if self.replies[reply.number].set_running_or_notify_cancel():
            self.replies[reply.number].set_result(reply)

    def check_available(self, call):
        pass

    def is_as_restored(self):
        return True

    def save_checkpoint(self, position, age):
        self.ask("flush_stream", b"null")
        metadata = EncodedMetadata(msgspec.json.encode(CheckpointMetadata(position)).decode(), position.stream_length)
        saving = self.model.local.put_checkpoint(self.model.worker.session, self.claim.ref, [], metadata)
        asyncio.run_coroutine_threadsafe(saving, self.loop).result()
        return ""

    async def run_code(self):
        model, ref = self.model, self.claim.ref
        facts = {"id": ref.job_id, "attempt": ref.attempt, "has_emitted": self.claim.has_emitted}
        job = JobContext(JobInfo(**facts, name="", namespace=NAMESPACE, started_at=0), self, store=self)
        run, parts = Run(job, model.world, model.program), model.program.parts
        if model.program.form == "resumes":
            prelude = await run.run_all([node._replace(kind="emit") for node in parts[0] if node.kind != "together"])
            output = model.done if job.resume() else prelude
            for index in range(max(model.part, 1), len(parts) - 1):
                output = output + await run.run_all(parts[index])
                job.checkpoint()
                model.done, model.part = output, index + 1
            return output + await run.run_all(parts[-1])
        output = model.done + await run.run_all(parts[model.part])
        if model.part + 1 < len(parts):
            job.ask(WorkflowCall.CONTINUE, Continuation(msgspec.Raw(b"[[],{}]")))
            model.done, model.part = output, model.part + 1
            raise JobSuspended
        return output

    def run_thread(self):
        try:
            self.model.output = asyncio.run(await_as_own(self.run_code()))
        except JobSuspended:
            return Outcome(kind=OutcomeKind.SUSPENDED)
        except ConnectionError:
            return failed()
        except BaseException:
            if self.fuse != 0:
                raise
            return failed(kind=OutcomeKind.LOST)
        return completed()

    async def run(self):
        async with asyncio.TaskGroup() as self.tasks:
            outcome = await asyncio.to_thread(self.run_thread)
            if outcome.kind is OutcomeKind.LOST:
                self.handler.drop(self.held)
            else:
                await self.handler.finish(self.held, self.tasks)
        return outcome


def group_by_owner(values):
    owners = {}
    for value in values:
        owners.setdefault(value.rpartition("/")[0], []).append(value)
    return owners


async def check(model, label, *, splices_until_the_end=False):
    job_id = await model.run()
    assert splices_until_the_end or not model.problems, label
    late = Reader(model.plane, job_id)
    stored = await late.read_rest()
    assert late.restarts == 0, label
    assert group_by_owner(stored) == group_by_owner(model.output), label
    for reader in model.readers:
        assert await reader.read_rest() == stored, label
    if model.program.is_sequential:
        assert stored == model.output, label
    if model.program.is_sequential and model.program.is_steady:
        assert [reader.restarts for reader in model.readers] == [0, 0, 0], label


@pytest.fixture(autouse=True)
def _short_pages_and_pauses(monkeypatch):
    monkeypatch.setattr(streams, "PAGE_VALUES", 3)
    monkeypatch.setattr(Backoff, "pause", lambda _: asyncio.sleep(0))


@pytest.mark.parametrize("name", NARROW_PROGRAMS)
async def test_a_crash_at_every_message(plane, worker, clock, name):
    # The steps of the later try, which the replay does not reach, lose their values only when the job completes.
    splices = name == "a try that passes in a replay"
    for earlier in ([], [NEVER]):
        for fuse in itertools.count(1):
            model = Model(plane, worker, clock, fuse, NARROW_PROGRAMS[name], [*earlier, fuse])
            await check(model, model.fuses, splices_until_the_end=splices)
            if not model.has_crashed:  # The attempt has fewer messages.
                break


@pytest.mark.parametrize("seeds", GROUPS, ids=lambda seeds: str(seeds[0]))
async def test_readers_end_with_the_output_of_the_calls_that_counted(plane, worker, clock, seeds):
    for seed in seeds:
        await check(Model(plane, worker, clock, seed), seed)
