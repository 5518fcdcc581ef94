"""Claims agree with a plain Python model that looks at every job, although they read only a page of the classes."""

import random
from collections import Counter
from dataclasses import dataclass

import pytest

from blixard.domain.job_limits import PRIORITY_SECONDS, Limit, LimitRule, Share
from blixard.domain.lease import FinishedAttempt
from blixard.domain.outcome import Outcome, OutcomeKind
from tests.conformance.services.worker import NAMESPACE, completed, make_spec, submit
from tests.support.lanes import check_lanes

KEYS = 80
CONCURRENCY = 2
BURST = 3
TOKEN_SECONDS = 120


@dataclass(frozen=True, order=True)
class Job:
    place: float
    number: int
    id: str
    queue: str
    share: Share | None
    key: str | None


class Model:
    """The documented rules: limits by key, then the least served share of each queue, then priority and age."""

    def __init__(self, clock):
        self.clock = clock
        self.waiting = []
        self.paused = set()
        self.running = Counter()
        self.full_at = Counter()
        self.share_time = Counter()
        self.queue_time = Counter()
        self.blocked = 0

    def is_allowed(self, job):
        has_token = self.full_at[job.key] - self.clock.monotonic() <= (BURST - 1) * TOKEN_SECONDS
        is_within_limit = job.key is None or (has_token and self.running[job.key] < CONCURRENCY)
        self.blocked += not is_within_limit
        return is_within_limit and job.queue not in self.paused

    def turn(self, job):
        return max(self.share_time[job.queue, job.share], self.queue_time[job.queue])

    def next_job(self, favored):
        allowed = [job for job in self.waiting if self.is_allowed(job)]
        candidates = [job for job in allowed if job.share is None]
        for queue in {job.queue for job in allowed if job.share}:
            shared = [job for job in allowed if job.share and job.queue == queue]
            candidates.append(min(shared, key=lambda job: (self.turn(job), job.id not in favored, job)))
        return min(candidates, default=None)

    def claim(self, want, favored):
        """Return the next jobs by id. Among equally served shares, the ``favored`` ids come before older jobs."""
        claimed = {}
        starts = {}
        counts = Counter()
        while len(claimed) < want and (job := self.next_job(favored)):
            claimed[job.id] = job
            self.waiting.remove(job)
            self.running[job.key] += 1
            self.full_at[job.key] = max(self.full_at[job.key], self.clock.monotonic()) + TOKEN_SECONDS
            if job.share:
                kind = (job.queue, job.share, job.key)
                starts[kind] = self.turn(job) - counts[kind] / job.share.weight
                counts[kind] += 1
                self.share_time[job.queue, job.share] = self.turn(job) + 1 / job.share.weight
        for (queue, _, _), start in starts.items():  # A queue's time advances once per claim.
            self.queue_time[queue] = max(self.queue_time[queue], start)
        return claimed


def draw_keys(rng, shape):
    """Return the queue, share and limit key of a job."""
    number = rng.choice([rng.randrange(KEYS), rng.randrange(KEYS), rng.randrange(5)])
    queue = "other" if number % 7 == 0 else "default"
    tenant = number % 3 if shape == "keys-in-shares" else number
    share = None if shape == "keys" else Share(f"t{tenant}", (0.5, 1, 8)[tenant % 3])
    key = None if shape == "shares" else f"k{number}"
    return (queue, None, None) if rng.random() < 0.05 else (queue, share, key)


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.release) for seed in (2, 3, 4))])
@pytest.mark.parametrize("shape", ["shares", "keys", "limited-shares", "keys-in-shares"])
async def test_claims_follow_the_model(plane, worker, clock, shape, seed):
    rng = random.Random(seed)
    model = Model(clock)
    rule = LimitRule(concurrency=CONCURRENCY, rate=f"1/{TOKEN_SECONDS}s", burst=BURST)
    await plane.limits.set(NAMESPACE, "each", rule)
    numbers = iter(range(10_000))
    leased = []

    async def add_jobs():
        clock.advance(1 / 64)  # Exact both as a float and in microseconds.
        queue, share, key = draw_keys(rng, shape)
        priority = rng.choice([0, 0, 0, 1, -1])
        spec = make_spec(queue=queue, share=share, limits=(Limit("each", key),) if key else ())
        place = clock.monotonic() - priority * PRIORITY_SECONDS
        ids = await submit(plane, rng.choice([1, 1, 6]), spec=spec, priority=priority)
        model.waiting += [Job(place, next(numbers), job_id, queue, share, key) for job_id in ids]

    for _ in range(2 * KEYS):
        await add_jobs()
    for step in range(100):
        clock.advance(rng.choice([0, 1, 10]))
        await add_jobs()
        await add_jobs()
        await plane.commands.cancel_job(NAMESPACE, model.waiting.pop(rng.randrange(len(model.waiting))).id)
        if step % 20 == 10:
            model.paused ^= {"other"}
            change = plane.limits.pause if model.paused else plane.limits.resume
            await change(NAMESPACE, "other")
        want = rng.choice([1, 1, 1, 2, 5, 24])
        claimed = await worker.claim(want)
        ids = {job.ref.job_id for job in claimed}
        # A share with several keys may win a tie by the age of a job that its limit holds back.
        expected = model.claim(want, favored=ids if shape == "keys-in-shares" and want == 1 else ())
        assert ids == expected.keys(), step
        leased += [(job.ref, expected[job.ref.job_id]) for job in claimed]
        rng.shuffle(leased)
        finished = []
        while len(leased) > 20:
            ref, job = leased.pop()
            model.running[job.key] -= 1
            outcome = completed()
            if rng.random() < 0.2:
                outcome = Outcome(kind=OutcomeKind.RELEASED, started_at=1)
                model.waiting.append(job)
            finished.append(FinishedAttempt(ref=ref, outcome=outcome))
        await worker.sync(finished=finished)
    assert shape == "shares" or model.blocked > 100
    await check_lanes(plane._core.database)
