"""Pass the results of other jobs as arguments."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

import msgspec

from blixard.domain.lease import BoundResult, ClaimedJob
from blixard.domain.rules.limits import MAX_CALL_BYTES

MAX_CONCURRENT_LOOKUPS = 16


class BoundArguments(msgspec.Struct, frozen=True, kw_only=True):
    """A job's arguments plus their types and the results of other jobs, each as ``[path, encoding, value, types]``.

    Ordinary arguments are never a JSON object, so the job can tell the two forms apart.
    """

    arguments: msgspec.Raw
    results: list[tuple[tuple[str | int, ...], str, msgspec.Raw, str | None]]
    types: str | None


def bind_results(arguments: bytes, claim: ClaimedJob, read_blob: Callable[[str], bytes]) -> bytes:
    """Serialize the arguments together with the claim's types and results, if it has any.

    The job's own process inserts the results, because they must not be unpickled anywhere else.
    """
    if not claim.results and claim.types is None:
        return arguments

    def read(item: BoundResult) -> msgspec.Raw:
        return msgspec.Raw(read_blob(item.blob)) if item.blob is not None else item.value or msgspec.Raw(b"null")

    bound = [(item.path, str(item.encoding), read(item), item.types) for item in claim.results]
    return msgspec.json.encode(BoundArguments(arguments=msgspec.Raw(arguments), results=bound, types=claim.types))


async def measure_arguments(claim: ClaimedJob, measure_blob: Callable[[str], Awaitable[int]]) -> int:
    """Return a lower bound for the size of a job's arguments. It stops counting above ``MAX_CALL_BYTES``."""
    uses = Counter(filter(None, (claim.arguments_blob, *(item.blob for item in claim.results))))
    digests = list(uses)
    total = 0
    for start in range(0, len(digests), MAX_CONCURRENT_LOOKUPS):
        page = digests[start : start + MAX_CONCURRENT_LOOKUPS]
        sizes = await asyncio.gather(*map(measure_blob, page), return_exceptions=True)
        for digest, size in zip(page, sizes, strict=True):
            if isinstance(size, BaseException):
                raise size
            total += size * uses[digest]
        if total > MAX_CALL_BYTES:
            break
    return total
