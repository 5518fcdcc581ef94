"""PGQueuer with asyncpg and its default, durable tables. Its workers fetch 50 jobs at a time instead of 10."""

import asyncio
import functools
import os
from collections.abc import Sequence

import asyncpg
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries
from run_log import CONCURRENCY, record, record_slowly

URL = os.environ["BENCH_STORE"]
WORKERS = [["python", __file__]] * (1 if CONCURRENCY else 2)
runner = asyncio.Runner()


@functools.cache
def queries() -> Queries:
    return Queries(AsyncpgDriver(runner.run(asyncpg.connect(URL))))


def connect() -> None:
    runner.run(queries().install())


def submit_each(numbers: Sequence[int]) -> None:
    async def submit() -> None:
        for number in numbers:
            await queries().enqueue("noop", b"%d" % number)

    runner.run(submit())


def submit_batch(numbers: Sequence[int]) -> None:
    runner.run(queries().enqueue(["noop"] * len(numbers), [b"%d" % number for number in numbers], [0] * len(numbers)))


def is_drained(_: int) -> bool:
    return not runner.run(queries().driver.fetch("SELECT 1 FROM pgqueuer LIMIT 1"))


async def work() -> None:
    queue = PgQueuer(AsyncpgDriver(await asyncpg.connect(URL)))

    @queue.entrypoint("noop")
    async def noop(job: Job) -> None:
        await record_slowly(int(job.payload)) if CONCURRENCY else record(int(job.payload))

    await queue.run(batch_size=50, max_concurrent_tasks=CONCURRENCY or None)


if __name__ == "__main__":
    uvloop.run(work())  # as `pgq run` does
