"""A job costs as many SQLite steps among 10,000 keys as among 100."""

import statistics

import pytest

from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job_limits import Limit, LimitRule, Share, WhenOver
from blixard.domain.lease import FinishedAttempt
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, make_spec, submit

pytestmark = pytest.mark.integration
SHARE = Share("KEY")
KEYED = (Limit("each", "KEY"),)
HOURLY = LimitRule(rate="1/h")
SPEND = "UPDATE limit_keys SET full_at = :now + interval"
FINISH = "UPDATE jobs SET state = 'completed', outcome = 'completed', is_ready = 0, finished_at = :now"
PAUSE = "UPDATE queues SET paused_at = :now"
CASES = {
    # The options of the keys' jobs, their limit, and what holds them back. Otherwise they are the measured jobs.
    "due shares": ({"share": SHARE}, None, None),
    "due limit keys": ({"limits": KEYED}, LimitRule(concurrency=1), None),
    "limit keys in one share": ({"share": Share("one"), "limits": KEYED}, LimitRule(concurrency=1), None),
    "paused queue": ({"queue": "bulk", "share": SHARE}, None, PAUSE),
    "rate of a queue": ({"queue": "bulk", "share": SHARE}, HOURLY, SPEND),
    "one named rate": ({"share": SHARE, "limits": (Limit("each"),)}, HOURLY, SPEND),
    "a rate for each key": ({"share": SHARE, "limits": KEYED}, HOURLY, SPEND),
    "old keys": ({"share": SHARE}, LimitRule(concurrency=50, when_over=WhenOver.DROP_NEWEST), FINISH),
    "plain": ({}, None, FINISH),
}


def copy_first_row(connection, table, count, **changes):
    names = [row[1] for row in connection.execute(f"PRAGMA table_info({table})")][1:]
    values = [changes.get(name, name) for name in names]
    connection.execute(
        f"WITH RECURSIVE copies (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM copies WHERE i < {count}) "
        f"INSERT INTO {table} ({', '.join(names)}) SELECT {', '.join(values)} "
        f"FROM copies CROSS JOIN {table} WHERE {table}.rowid = 1 AND i > 1"
    )


async def run_jobs(plane, is_held_back):
    worker = ScriptedWorker(plane)
    await worker.register()
    finished = []
    for _ in range(9):
        if is_held_back:
            await submit(plane)
        (job,) = (await worker.sync(want=1, finished=finished)).claimed
        finished = [FinishedAttempt(ref=job.ref, outcome=completed())]
        yield


async def read_metrics(plane, _):
    await plane.queries.stats(NAMESPACE)
    await plane.demand.by_queue(NAMESPACE)
    await plane.alerts.find(NAMESPACE)
    await plane.namespaces.namespaces(NAMESPACE)
    yield


async def count_steps(directory, case, keys, rounds=run_jobs):
    """Return the median number of steps in a round."""
    options, rule, holding_back = CASES[case]
    database = SqliteDatabase(":memory:")
    clock = FakeClock()
    stores = (database, LocalBlobStore(directory / "blobs"), LocalLogStore(directory / "logs"))
    plane = build_control_plane(*stores, ControlPlaneConfig(), clock)
    await plane.open()
    try:
        spec = make_spec(**options)
        if spec.limits:
            await plane.limits.set(NAMESPACE, "each", rule)
        elif rule:
            await plane.limits.set_queue(NAMESPACE, spec.queue, rule)
        await submit(plane, spec=spec)
        (connection,) = database._connections
        own_keys = {column: f"replace({column}, 'KEY', i)" for column in ("share", "limits")}
        copy_first_row(connection, "placement_classes", keys, **own_keys)
        copy_first_row(connection, "jobs", keys, id="'job_' || i", class_id="i")
        if holding_back:
            connection.execute(holding_back, {"now": clock.now()})
        steps = [0]

        def count():
            steps[-1] += 1

        connection.set_progress_handler(lambda: bool(count()), 1)
        async for _ in rounds(plane, holding_back):
            steps.append(0)  # noqa: PERF401 -- the handler counts into the last item
        return statistics.median(steps[:-1])
    finally:
        await plane.close()


@pytest.mark.parametrize("case", [case for case in CASES if case != "plain"])
async def test_cost_does_not_grow_with_keys(tmp_path, case):
    few = await count_steps(tmp_path, case, 100)
    many = await count_steps(tmp_path, case, 10_000)
    assert 0 < many <= 1.2 * few


async def test_cost_of_a_plain_job(tmp_path):
    assert 0 < await count_steps(tmp_path, "plain", 1) <= 2_000


async def test_metrics_ignore_old_keys(tmp_path):
    few = await count_steps(tmp_path, "old keys", 100, read_metrics)
    many = await count_steps(tmp_path, "old keys", 2_000, read_metrics)
    assert 0 < many <= 1.2 * few
