"""Runs generators as jobs.

Each yielded value is stored before the generator resumes. The return value becomes the job's result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any  # jobs yield arbitrary values

import msgspec

from blixard.domain.job_io.job_call import YieldedValue
from blixard.domain.values.json_text import require_json
from blixard.job.context import get_checkpoints
from blixard.job.current import current_job


def drain(values: Any, encode: Callable[[object], bytes]) -> Any:
    """Store each value that a generator yields, and return the generator's result.

    Propagates the generator's exceptions. Raises ``LimitExceeded`` if the values exceed a limit.
    """
    job = current_job()
    checkpoints = get_checkpoints(job)
    try:
        while True:
            try:
                value = next(values)
            except StopIteration as end:
                return end.value
            job.ask("yield", YieldedValue(checkpoints.locate_value(), msgspec.Raw(encode(value))))
            checkpoints.count_value()
    finally:
        values.close()


async def drain_async(values: Any, encode: Callable[[object], bytes]) -> None:
    """Store each value that an asynchronous generator yields. Raises the same errors as ``drain``."""
    job = current_job()
    checkpoints = get_checkpoints(job)
    try:
        async for value in values:
            await job.ask_async("yield", YieldedValue(checkpoints.locate_value(), msgspec.Raw(encode(value))))
            checkpoints.count_value()
    finally:
        await values.aclose()


def encode_yielded(value: object) -> bytes:
    """Encode a yielded value as JSON. Raises ``InvalidRequest`` if it is not serializable."""
    return require_json(value, "the yielded value")
