"""Decodes the results of a map."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Generic, TypeVar, cast

from blixard.client.results import describe_outcome, fetch_result_bytes
from blixard.domain.state_machine import JobState
from blixard.errors import BlixardError, BlobNotFound, StoreUnavailable, WaitTimedOut
from blixard.protocol.transport.transfers import transfer_all
from blixard.sdk.awaiting.deadline import Deadline
from blixard.sdk.connection import get_transfer_limit
from blixard.sdk.losses import warn_discarded_files
from blixard.sdk.mapping import CompletionOrder, FinishedCall, InputOrder, MapSource, check_timeout
from blixard.sdk.results import error_from_result
from blixard.sdk.submitting.import_guard import check_not_importing
from blixard.sdk.values import Function

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.client.blocking import Client
    from blixard.protocol.jobs import JobResult
    from blixard.sdk.template import JobTemplate

R = TypeVar("R")
MAX_LISTED_FAILURES = 3


class _Failures:
    """The calls that have failed so far. An ordered map does not yield them until the earlier calls have finished."""

    def __init__(self) -> None:
        self._count = 0
        self._first: list[FinishedCall] = []

    def record(self, page: list[FinishedCall]) -> list[FinishedCall]:
        failed = [item for item in page if item.result.state is not JobState.COMPLETED]
        self._count += len(failed)
        self._first = sorted(self._first + failed, key=lambda item: item.index)[:MAX_LISTED_FAILURES]
        return page

    def annotate(self, error: WaitTimedOut) -> WaitTimedOut:
        """Return a timeout error that also lists the failures."""
        if not self._count:
            return error
        named = "".join(f"\n  input {item.index}: {describe_outcome(item.result)}" for item in self._first)
        return WaitTimedOut(f"{error.message}. {self._count:,} failed so far, including:{named}")


class _PageValues:
    """The values of a page of calls, which must be taken in order. Blobs are fetched concurrently, in small groups."""

    def __init__(self, items: Iterable[FinishedCall]) -> None:
        self.items = list(items)
        self._unfetched = (item.result for item in self.items if item.result.result_blob)
        self._fetched: deque[bytes | BlixardError | None] = deque()
        self._group_size = get_transfer_limit()

    def needs_fetch(self, item: FinishedCall) -> bool:
        return bool(item.result.result_blob) and not self._fetched

    async def fetch_next(self, client: AsyncClient) -> None:
        group = list(itertools.islice(self._unfetched, self._group_size))
        self._fetched.extend(await transfer_all(group, partial(_fetch, client)))

    def take(self, item: FinishedCall, function: Function) -> bytes | BlixardError | None:
        return self._fetched.popleft() if item.result.result_blob else _get_inline_result(item.result, function)


class ValueReader(Generic[R]):
    """Converts finished calls into return values. Nothing happens until the caller requests the first value.

    Results stored as blobs are fetched a few at a time, since a page may refer to a thousand of them.
    """

    def __init__(self, template: JobTemplate, *, ordered: bool, return_exceptions: bool, timeout: float | None) -> None:
        check_timeout(timeout)
        self._template = template
        self._ordered = ordered
        self._return_exceptions = return_exceptions
        self._timeout = timeout

    def read(self, source: MapSource) -> Iterator[R]:
        client, deadline = self._client, Deadline(self._timeout)
        order = InputOrder() if self._ordered else CompletionOrder()
        client.call(source.begin)
        background, failures = client.start(source.run_background), _Failures()
        try:
            while page := client.call(partial(source.next_page, inputs=source.refill(), deadline=deadline)):
                values = _PageValues(order.sort(failures.record(page)))
                for item in values.items:
                    if values.needs_fetch(item):
                        client.call(values.fetch_next)
                    value = values.take(item, self._template.function)
                    source.record_yield()
                    if isinstance(value, BlixardError) and not self._return_exceptions:
                        raise _add_note(value, client.call(source.describe_unfinished))
                    yield self._decode_value(item, value)
        except WaitTimedOut as error:
            raise failures.annotate(error) from None
        finally:
            client.stop(background)

    async def read_async(self, source: MapSource) -> AsyncIterator[R]:
        client, deadline = self._client, Deadline(self._timeout)
        order = InputOrder() if self._ordered else CompletionOrder()
        await client.call_async(source.begin)
        background, failures = client.start(source.run_background), _Failures()
        try:
            while page := await client.call_async(partial(source.next_page, inputs=source.refill(), deadline=deadline)):
                values = _PageValues(order.sort(failures.record(page)))
                for item in values.items:
                    if values.needs_fetch(item):
                        await client.call_async(values.fetch_next)
                    value = values.take(item, self._template.function)
                    source.record_yield()
                    if isinstance(value, BlixardError) and not self._return_exceptions:
                        raise _add_note(value, await client.call_async(source.describe_unfinished))
                    yield self._decode_value(item, value)
        except WaitTimedOut as error:
            raise failures.annotate(error) from None
        finally:
            client.stop(background)

    def _decode_value(self, item: FinishedCall, value: bytes | BlixardError | None) -> R:
        """Return a call's decoded result, or its error when ``return_exceptions`` is set."""
        warn_discarded_files(item.result)
        return cast("R", value if isinstance(value, BlixardError) else self._template.decode(value, item.result.types))

    @property
    def _client(self) -> Client:
        check_not_importing(self._template.function)
        return self._template.connection.client


def _get_inline_result(result: JobResult, function: Function) -> bytes | BlixardError | None:
    """Return an inline result as JSON, or the error of a job that did not complete."""
    return error_from_result(result, function) or (None if result.result is None else bytes(result.result))


async def _fetch(client: AsyncClient, result: JobResult) -> bytes | BlixardError | None:
    """Fetch a result stored as a blob. Errors are returned, not raised, so that other results remain readable."""
    try:
        return await fetch_result_bytes(client, result)
    except (BlobNotFound, StoreUnavailable) as error:
        return error


def _add_note(error: BlixardError, note: str) -> BlixardError:
    """Attach a note to the error, to be shown in its traceback."""
    if note:
        error.add_note(note)
    return error
