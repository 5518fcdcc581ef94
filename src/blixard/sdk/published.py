"""Reads the values that a job has published."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any  # Jobs publish arbitrary values.

from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.domain.values.annotated_classes import ClassNotAnnotated
from blixard.domain.values.converters import ANYTHING, NotCarried
from blixard.domain.values.typed_json import attach_types
from blixard.domain.values.typed_values import ValueCodec
from blixard.errors import InvalidRequest, NotFound, ValueRefused, WaitTimedOut
from blixard.job.step_values import parse_returns
from blixard.sdk.results import fetch_result

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.sdk.values import Function


class PublishedRead:
    """One call of ``JobHandle.published``."""

    def __init__(self, job_id: str, key: str, wait: float, returns: object, encoding: Encoding | None) -> None:
        if isinstance(wait, bool) or not isinstance(wait, int | float) or not wait >= 0:
            raise InvalidRequest(f"wait must be a non-negative number of seconds, got {wait!r}", field="wait")
        self._job_id = job_id
        self._key = key
        self._wait = wait
        self._deadline = time.monotonic() + wait
        converter = parse_returns(returns)
        self._codec = ValueCodec(lambda: converter or ANYTHING, converter is not None, encoding is not Encoding.JSON)

    async def fetch(self, client: AsyncClient, function: Function | None) -> bytes | None:
        """Return the value's JSON with its types, or None if it is missing and the call does not wait."""
        while True:
            seconds = min(max(self._deadline - time.monotonic(), 0.0), MAX_WAIT_SECONDS)
            page = await client.published(self._job_id, key=self._key, wait=seconds)
            if self._key in page.values:
                return attach_types(bytes(page.values[self._key]), page.types.get(self._key))
            if not self._wait:
                return None
            if page.ended:
                await fetch_result(client, await client.result(self._job_id), function)  # Raises the job's error.
                raise NotFound(f"job {self._job_id!r} has completed without publishing {self._key!r}")
            if time.monotonic() >= self._deadline:
                raise WaitTimedOut(
                    f"job {self._job_id!r} has not published {self._key!r} within {self._wait:g} s",
                    hint=f"`blixard why {self._job_id}` shows what it waits for",
                )

    def decode(self, data: bytes | None) -> Any:
        try:
            return None if data is None else self._codec.read(data)
        except NotCarried as error:
            name = error.name if isinstance(error, ClassNotAnnotated) else "dict"
            message = f"the value of {self._key!r} cannot be read: {error}"
            raise ValueRefused(message, field="returns", hint=f"pass its type, as in returns={name}") from None
