"""Runs generators as jobs.

Each yielded value is stored before the generator resumes. The return value becomes the job's result.
"""

from __future__ import annotations

from typing import Any  # jobs yield arbitrary values

from blixard.domain.job_io.job_call import YieldedValue
from blixard.domain.job_io.stream import YIELD_CALL
from blixard.domain.values.typed_values import ValueCodec
from blixard.job.context import JobContext, get_steps
from blixard.job.current import current_job
from blixard.job.emitting import encode_value


def drain(values: Any, codec: ValueCodec) -> Any:
    """Store each value that a generator yields, and return the generator's result.

    Propagates the generator's exceptions. Raises ``LimitExceeded`` if the values exceed a limit.
    """
    job = current_job()
    try:
        while True:
            try:
                value = next(values)
            except StopIteration as end:
                return end.value
            job.ask(YIELD_CALL, _encode(job, value, codec))
    finally:
        values.close()


async def drain_async(values: Any, codec: ValueCodec) -> None:
    """Store each value that an asynchronous generator yields. Raises the same errors as ``drain``."""
    job = current_job()
    try:
        async for value in values:
            await job.ask_async(YIELD_CALL, _encode(job, value, codec))
    finally:
        await values.aclose()


def _encode(job: JobContext, value: object, codec: ValueCodec) -> YieldedValue:
    steps = get_steps(job)
    steps.check_call()
    encoded = encode_value(value, codec)
    return YieldedValue(steps.stream.take_position(), encoded.value, encoded.types)
