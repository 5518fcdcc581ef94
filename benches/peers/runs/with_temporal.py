"""Temporal's client. Run as a program, this is one worker with the default settings."""

import asyncio
import os
import uuid

import work
from temporal_workflow import Total
from temporalio import activity
from temporalio.client import Client
from temporalio.worker import Worker

QUEUE = "runs"
runner = asyncio.Runner()
client = runner.run(Client.connect(os.environ["BENCH_STORE"]))


@activity.defn
async def double(number: int) -> int:
    if work.IS_DJANGO:
        return await asyncio.to_thread(work.double, number)
    return work.double(number)


async def run_at_once(size: int, count: int) -> list[int]:
    handles = [
        await client.start_workflow(Total.run, size, id=uuid.uuid4().hex, task_queue=QUEUE) for _ in range(count)
    ]
    return [await handle.result() for handle in handles]


def run(_kind: str, size: int, count: int) -> list[int]:
    """Steps and children are both activities. A local activity's result is not stored before the next one starts."""
    return runner.run(run_at_once(size, count))


async def serve() -> None:
    await Worker(client, task_queue=QUEUE, workflows=[Total], activities=[double]).run()


if __name__ == "__main__":
    runner.run(serve())
