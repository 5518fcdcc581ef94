"""``fill_keys.py DIRECTORY KIND KEYS JOBS`` creates a store with ``JOBS`` jobs of the installed app for each key.

The jobs of the kind ``aged`` finished yesterday, and the others wait. The services store them as for a client, but
without syncing. The server at ``BENCH_STORE`` only supplies the app's job spec.
"""

import asyncio
import sys
import time
from pathlib import Path

import msgspec
from bench_installed import app, job

from blixard import JobSpec, NewJob, SubmitRequest
from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job_limits import Limit, LimitRule, Share
from blixard.domain.lease import FinishedAttempt, SyncRequest
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.rules.limits import MAX_CLAIM
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.worker import APP_LABEL, Registration, WorkerOffer
from blixard.testing.clock import FakeClock
from blixard.testing.inline_worker import ALL_CAPABILITIES

NAMESPACE = "default"
KEYS_PER_STEP = 100


def add_key(spec: JobSpec, kind: str, key: str) -> JobSpec:
    options: dict[str, dict[str, object]] = {
        "plain": {},
        "tenants": {"share": Share(key)},
        "tags": {"tags": (key,)},
        "aged": {"share": Share(key), "limits": (Limit("each", key),)},
    }
    return msgspec.structs.replace(spec, **options[kind])


async def complete_all(plane: ControlPlane) -> None:
    labels = WORKER_FEATURE_LABELS | {APP_LABEL: app.name}
    offer = WorkerOffer(capabilities=ALL_CAPABILITIES, labels=labels, slots=MAX_CLAIM)
    session = (await plane.workers.register(NAMESPACE, Registration(name="yesterday", offer=offer))).session
    request = SyncRequest(session=session, number=1, want=MAX_CLAIM)
    while claimed := (await plane.workers.sync(NAMESPACE, request)).claimed:
        finished = [FinishedAttempt(ref=each.ref, outcome=Outcome(kind=OutcomeKind.COMPLETED)) for each in claimed]
        request = msgspec.structs.replace(request, number=request.number + 1, finished=finished)
    await plane.workers.close(NAMESPACE, session)


async def fill(directory: Path, spec: JobSpec, kind: str, keys: int, jobs: int) -> None:
    plane = build_control_plane(
        SqliteDatabase(directory / "blixard.db", synchronous="OFF"),
        LocalBlobStore(directory / "blobs"),
        LocalLogStore(directory / "logs"),
        ControlPlaneConfig(data_dir=directory),
        FakeClock(now=int((time.time() - 86400) * 1e6)),
    )

    async def submit(number: int) -> None:
        new_job = NewJob(arguments=msgspec.Raw(b"[[%d],{}]" % number))
        request = SubmitRequest(spec=add_key(spec, kind, f"key-{number}"), jobs=[new_job] * jobs)
        await plane.submissions.submit(NAMESPACE, request)

    await plane.open()
    await plane.limits.set(NAMESPACE, "each", LimitRule(concurrency=jobs))
    for first in range(0, keys, KEYS_PER_STEP):
        await asyncio.gather(*map(submit, range(keys)[first : first + KEYS_PER_STEP]))
        if kind == "aged":
            await complete_all(plane)
    await plane.maintenance.update_history()
    await plane.close()


if __name__ == "__main__":
    asyncio.run(fill(Path(sys.argv[1]), app.client.job(job.submit(0).id).spec, sys.argv[2], *map(int, sys.argv[3:])))
