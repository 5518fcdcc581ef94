"""``aged_store.py DIRECTORY TENANTS`` writes a store with a past. The previous release runs it, on a fake clock.

The limits were last used 40 days ago, and the pruner has run since. A tenant's keys outlive its jobs by six hours,
whatever the retention. The old tenants therefore arrived one per second from six hours ago: they expire as fast as
the soak adds new ones, as on a server that has had this traffic all day.
"""

import asyncio
import itertools
import sys
import time
from pathlib import Path

from blixard import JobSpec, Limit, LimitRule, NewJob, Share, SubmitRequest
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.lease import FinishedAttempt, StartedAttempt, SyncRequest
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.worker import Registration, WorkerOffer
from blixard.testing.clock import FakeClock
from blixard.testing.inline_worker import ALL_CAPABILITIES

NAMESPACE = "default"
HOUR = 3600
DAY = 24 * HOUR
LIMITS = {"tenant": LimitRule(concurrency=1), "pair": LimitRule(concurrency=2), "api": LimitRule(rate="30/m", burst=2)}
COMMAND = {"name": "old", "payload": CommandPayload(argv=("true",))}
BILL = {
    "name": "billing.bill",
    "payload": FunctionPayload(function="tasks:bill"),
    "requirements": JobRequirements(app="billing", isolation=Isolation.MINIMAL),
}
"""The job of new tenants. If old ones had smaller rows, the database would grow while they are replaced."""
APP_LABELS = {"blixard-installed": "billing"}


async def submit(plane, jobs, **options):
    spec = JobSpec(**(COMMAND | options))
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=spec, jobs=jobs))


async def complete_all(plane, clock, **labels):
    offer = WorkerOffer(capabilities=ALL_CAPABILITIES, slots=1000, labels=WORKER_FEATURE_LABELS | labels)
    registered = await plane.workers.register(NAMESPACE, Registration(name="old", offer=offer))
    numbers = itertools.count(1)

    def sync(**fields):
        return plane.workers.sync(NAMESPACE, SyncRequest(session=registered.session, number=next(numbers), **fields))

    outcome = Outcome(kind=OutcomeKind.COMPLETED)
    while claimed := (await sync(want=offer.slots)).claimed:
        await sync(started=[StartedAttempt(each.ref, clock.now()) for each in claimed])
        await sync(finished=[FinishedAttempt(ref=each.ref, outcome=outcome) for each in claimed])
    await plane.workers.close(NAMESPACE, registered.session)


async def use_limits(plane):
    for name, rule in LIMITS.items():
        await plane.limits.set(NAMESPACE, name, rule)
        await submit(plane, [NewJob()], limits=(Limit(name),))
    await plane.limits.set_queue(NAMESPACE, "serial", LimitRule(concurrency=1))
    await submit(plane, [NewJob()], queue="serial")
    await submit(plane, [NewJob(id="held")], queue="paused")
    await plane.limits.pause(NAMESPACE, "paused")


async def fill(directory, tenants):
    clock = FakeClock(now=int((time.time() - 40 * DAY - 6 * HOUR) * 1e6))
    plane = build_control_plane(
        SqliteDatabase(directory / "blixard.db", synchronous="OFF"),
        LocalBlobStore(directory / "blobs"),
        LocalLogStore(directory / "logs"),
        ControlPlaneConfig(data_dir=directory),
        clock,
    )
    await plane.open()
    await use_limits(plane)
    for _ in range(10):
        await submit(plane, [NewJob()] * 1000)
        await complete_all(plane, clock)
        clock.advance(4 * DAY)
        await plane.maintenance.update_history()
        await plane.maintenance.prune_now()
    for number in range(1, tenants + 1):
        tenant = f"old-{number:08}"
        await submit(plane, [NewJob()], share=Share(tenant), limits=(Limit("tenant", tenant),), **BILL)
        clock.advance(1)
        if number % 100 == 0 or number == tenants:
            await complete_all(plane, clock, **APP_LABELS)
    await plane.maintenance.update_history()
    await plane.close()


if __name__ == "__main__":
    asyncio.run(fill(Path(sys.argv[1]), int(sys.argv[2])))
