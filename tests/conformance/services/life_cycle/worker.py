"""Two workers without backends. They claim jobs, run their programs, and report what a real worker would."""

import contextlib

import msgspec

from blixard.domain.lease import FinishedAttempt, StartedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.errors import SessionExpired
from tests.conformance.services.life_cycle import rules
from tests.conformance.services.life_cycle.attempt import Attempt, make_failure
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker

OFFERS = [
    msgspec.structs.replace(OFFER, labels=OFFER.labels | {"zone": "a"}, resources={"gpu": 4}),
    msgspec.structs.replace(OFFER, labels=OFFER.labels | {"rack": "1"}),
]
"""The first worker can run every job, and some jobs prefer the second."""
MAX_ROUNDS = 200


class Workers:
    def __init__(self, world):
        self._world = world
        self._workers = []
        self.held = {}
        """The worker of each attempt whose outcome is not reported yet."""

    async def stop(self):
        """End all sessions without reporting their attempts."""
        world = self._world
        for job in world.ledger.jobs.values():
            self._interrupt(job)
        for session in world.ledger.sessions:
            with world.operation():
                await world.plane.workers.close(NAMESPACE, session)
        self.held = {}

    async def start(self):
        """Start new workers in place of any earlier ones."""
        world = self._world
        await self.stop()
        self._workers = [ScriptedWorker(world.plane, f"session_{next(world.numbers)}", offer) for offer in OFFERS]
        world.ledger.sessions = [worker.session for worker in self._workers]
        for worker in self._workers:
            await worker.register()

    async def fall_silent(self):
        """Let the leases expire and new workers claim the jobs. Only then do the old ones report their outcomes."""
        world = self._world
        late = self.held
        await world.expire_sessions()
        rules.check_expired(world.ledger)
        await self.start()
        await self.claim(0, len(late))
        for attempt, worker in late.items():
            with world.operation() as changes, contextlib.suppress(SessionExpired):
                await worker.finish(attempt.claimed.ref)
            rules.check_late_report(attempt.job, changes)

    @staticmethod
    def _interrupt(job):
        if job.is_running and job.spec.at_most_once:
            job.needs_user = "its at_most_once attempt was interrupted"
        job.is_running = False

    async def claim(self, index, want):
        world = self._world
        worker = self._workers[index]
        with world.operation():
            reply = await worker.sync(want=want, free_resources=worker.offer.resources)
        attempts = [Attempt(world, worker.session, world.ledger.jobs[each.ref.job_id], each) for each in reply.claimed]
        for attempt in attempts:
            rules.check_claim(world.ledger, attempt.job, attempt.claimed, world.clock.now())
            if not attempt.job.was_claimed:
                rules.check_rate(world.ledger, attempt.job, attempt.claimed_at)
            self.held[attempt] = worker
        for attempt in attempts:
            attempt.job.was_claimed = attempt.job.was_claimed_since_reopening = True
            attempt.job.awaits_signal = False
        return attempts

    async def run(self, attempt):
        """Report the start of an attempt and run its program, unless that has happened."""
        if attempt.outcome is None:
            with self._world.operation():
                await self.held[attempt].sync(started=[StartedAttempt(attempt.claimed.ref, self._world.clock.now())])
            attempt.job.is_running = True
            attempt.job.is_suspended = False
            await attempt.run()

    async def finish(self, attempt, ending=None):
        """Run an attempt, and report the outcome of its program or else one of ``ENDINGS``."""
        job = attempt.job
        if job.status.is_cancelling and attempt.outcome is None:
            attempt.outcome = Outcome(kind=OutcomeKind.CANCELLED)
        await self.run(attempt)
        outcome = attempt.outcome if ending is None else self._make_ending(job, ending)
        if outcome.error is not None and not job.spec.retry.allows(outcome.error, None):
            outcome = make_failure(outcome.error.type, retryable=False, kind=outcome.kind)
        if ending == "shutdown":
            self._interrupt(job)
        is_retried = self._record(attempt, outcome)
        outcome = msgspec.structs.replace(outcome, started_at=attempt.claimed_at)
        with self._world.operation():
            await self.held.pop(attempt).sync(finished=[FinishedAttempt(ref=attempt.claimed.ref, outcome=outcome)])
        if is_retried:
            rules.check_retry(job)

    @staticmethod
    def _make_ending(job, ending):
        if ending == "shutdown":
            return make_failure(
                "WorkerStopped", kind=OutcomeKind.LOST if job.spec.at_most_once else OutcomeKind.RELEASED
            )
        if ending == "timeout":
            return make_failure("TimedOut", kind=OutcomeKind.TIMED_OUT)
        return make_failure("ValueError", retryable=ending == "error")

    def _record(self, attempt, outcome):
        """Note an outcome in the ledger, and return whether the job's policy retries it."""
        job = attempt.job
        job.is_running = False
        if job.status.is_cancelling:
            return False
        if outcome.kind is OutcomeKind.SUSPENDED:
            job.is_suspended = True
        if outcome.kind is OutcomeKind.SUSPENDED and attempt.continues:
            job.history += 1
            job.failures = 0
            job.steps, job.wake_at, job.children = set(), {}, []
        if outcome.kind not in {OutcomeKind.FAILED, OutcomeKind.TIMED_OUT}:
            return False
        job.has_raised = True
        job.failures += 1
        if not outcome.error.retryable or job.failures > job.spec.retry.retries:
            return False
        job.backoff_until = self._world.clock.now() + int(job.spec.retry.delay * 1e6)
        for child in job.children if job.spec.workflow else ():
            child.is_owed_retry = (
                child.state == "failed" and child.status.error == "Flaky" and not child.spec.at_most_once
            )
        return True

    async def work(self):
        """Run jobs until none can be claimed, then check the explanation of each unfinished one."""
        world = self._world
        for _ in range(MAX_ROUNDS):
            for attempt in list(self.held):
                await self.finish(attempt)
            if not world.ledger.list_unfinished():
                break
            if await self.claim(0, 4):
                continue
            world.clock.advance(3)  # Short backoffs and reservations end.
            await world.maintain()
            if not (await self.claim(1, 4) or await self.claim(0, 4)):
                break
        rules.require(not self.held, rules.STUCK, "the workers never become idle")
        for job in world.ledger.list_unfinished():
            rules.check_why(world.ledger, job, await world.plane.queries.why(NAMESPACE, job.id))
