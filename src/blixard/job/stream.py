"""Runs generators as jobs.

Each yielded value is stored before the generator resumes. The return value becomes the job's result.
"""

from __future__ import annotations

from typing import Any  # jobs yield arbitrary values

import msgspec

from blixard.domain.job_io.job_call import YieldedValue
from blixard.domain.values.converters import NotCarried
from blixard.domain.values.typed_json import find_types
from blixard.domain.values.typed_values import ValueCodec
from blixard.errors import ValueRefused
from blixard.job.context import get_checkpoints
from blixard.job.current import current_job


def drain(values: Any, codec: ValueCodec) -> Any:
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
            job.ask("yield", _encode(checkpoints.locate_value(), value, codec))
            checkpoints.count_value()
    finally:
        values.close()


async def drain_async(values: Any, codec: ValueCodec) -> None:
    """Store each value that an asynchronous generator yields. Raises the same errors as ``drain``."""
    job = current_job()
    checkpoints = get_checkpoints(job)
    try:
        async for value in values:
            await job.ask_async("yield", _encode(checkpoints.locate_value(), value, codec))
            checkpoints.count_value()
    finally:
        await values.aclose()


def _encode(position: int, value: object, codec: ValueCodec) -> YieldedValue:
    try:
        data = codec.write(value, is_output=True)
    except NotCarried as error:
        raise ValueRefused(f"the yielded value cannot be serialized: {error}", field="value", hint=error.hint) from None
    return YieldedValue(position, msgspec.Raw(data), find_types(data))
