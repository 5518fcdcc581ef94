"""``gather`` and ``as_completed``, which wait for multiple jobs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Generic, Literal, TypeVar, overload

from blixard.errors import BlixardError, InvalidRequest, JobError, WaitTimedOut, WorkerLost
from blixard.protocol.jobs import JobResult
from blixard.sdk.awaiting.deadline import Deadline
from blixard.sdk.awaiting.waiting import CompletionWatcher
from blixard.sdk.connection import ActiveWorkflow, current_workflow
from blixard.sdk.handle import JobHandle
from blixard.sdk.mapping import check_timeout

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.client.blocking import Client

R = TypeVar("R")


@overload
def gather(
    *handles: JobHandle[R], timeout: float | None = None, return_exceptions: Literal[False] = False
) -> list[R]: ...
@overload
def gather(*handles: JobHandle[R], timeout: float | None = None, return_exceptions: bool) -> list[R | BlixardError]: ...
def gather(
    *handles: JobHandle[R], timeout: float | None = None, return_exceptions: bool = False
) -> list[R] | list[R | BlixardError]:
    """Wait for all jobs and return their results in argument order.

    The first job that fails raises the same error as ``JobHandle.result``; the other jobs are not cancelled. With
    ``return_exceptions``, errors are returned in place of results instead.

    Raises ``WaitTimedOut`` after a total of ``timeout`` seconds, and ``InvalidRequest`` if the handles belong to
    different apps.
    """
    results: dict[JobHandle[R], R | BlixardError] = {}
    for handle in as_completed(handles, timeout=timeout):
        try:
            results[handle] = handle.result()
        except (JobError, WorkerLost) as error:
            if not return_exceptions:
                _raise_together(handle, handles)
                raise
            results[handle] = error
    return [results[handle] for handle in handles]


@overload
async def gather_async(
    *handles: JobHandle[R],
    timeout: float | None = None,  # noqa: ASYNC109 - named as in asyncio
    return_exceptions: Literal[False] = False,
) -> list[R]: ...
@overload
async def gather_async(
    *handles: JobHandle[R],
    timeout: float | None = None,  # noqa: ASYNC109 - named as in asyncio
    return_exceptions: bool,
) -> list[R | BlixardError]: ...
async def gather_async(
    *handles: JobHandle[R],
    timeout: float | None = None,  # noqa: ASYNC109 - named as in asyncio
    return_exceptions: bool = False,
) -> list[R] | list[R | BlixardError]:
    """Asynchronous version of ``gather``."""
    results: dict[JobHandle[R], R | BlixardError] = {}
    async for handle in as_completed_async(handles, timeout=timeout):
        try:
            results[handle] = await handle.result_async()
        except (JobError, WorkerLost) as error:
            if not return_exceptions:
                _raise_together(handle, handles)
                raise
            results[handle] = error
    return [results[handle] for handle in handles]


def _raise_together(failed: JobHandle[R], handles: Sequence[JobHandle[R]]) -> None:
    if (workflow := current_workflow()) is not None:
        workflow.raise_together(failed.id, list(dict.fromkeys(handle.id for handle in handles)))


def as_completed(handles: Iterable[JobHandle[R]], *, timeout: float | None = None) -> Iterator[JobHandle[R]]:
    """Yield each handle as its job finishes, successfully or not. Calling ``result`` on it then does not wait.

    Duplicate handles are yielded once. ``timeout`` is measured in seconds from the start of the iteration; when it
    expires, ``WaitTimedOut`` is raised and the jobs continue. Raises ``InvalidRequest`` if the handles belong to
    different apps, and ``JobNotFound`` for an unknown job.
    """
    return _iter_completed(_PendingHandles(handles, timeout))


def as_completed_async(
    handles: Iterable[JobHandle[R]],
    *,
    timeout: float | None = None,
) -> AsyncIterator[JobHandle[R]]:
    """Asynchronous version of ``as_completed``, for use with ``async for``."""
    return _iter_completed_async(_PendingHandles(handles, timeout))


class _PendingHandles(Generic[R]):
    """The handles of unfinished jobs, all from one client."""

    def __init__(self, handles: Iterable[JobHandle[R]], timeout: float | None) -> None:
        check_timeout(timeout)
        self._timeout = timeout
        self._handles: dict[str, list[JobHandle[R]]] = {}
        handle_list = _validate_handles(handles)
        for handle in dict.fromkeys(handle_list):
            self._handles.setdefault(handle.id, []).append(handle)
        self.client: Client | None = handle_list[0].client if handle_list else None
        self.watcher = CompletionWatcher() if handle_list else None

    def __len__(self) -> int:
        return len(self._handles)

    def begin(self) -> Deadline:
        assert self.watcher is not None
        self.watcher.add(self._handles)
        return Deadline(self._timeout)

    async def poll(self, client: AsyncClient, deadline: Deadline) -> None:
        """Record the jobs that have already finished. Raises ``WaitTimedOut`` if the server misses the deadline."""
        assert self.watcher is not None
        try:
            await deadline.wait_for(self.watcher.poll(client))
        except TimeoutError:
            raise self._timeout_error() from None

    async def wait_in_workflow(self, workflow: ActiveWorkflow) -> list[JobHandle[R]]:
        """Wait for all jobs, and return their handles in input order."""
        await workflow.wait_for_all(list(self._handles))
        return [handle for handles in self._handles.values() for handle in handles]

    def _timeout_error(self) -> WaitTimedOut:
        return WaitTimedOut(f"{len(self)} jobs did not finish within {self._timeout:g} s; they keep running")

    def resolve_handles(self, page: list[JobResult]) -> Iterator[JobHandle[R]]:
        """Attach each result to its handles and yield them. An empty page means that the deadline has passed."""
        if not page:
            raise self._timeout_error()
        for result in page:
            for handle in self._handles.pop(result.id):
                handle.note_end(result)
                yield handle


def _iter_completed(waiting: _PendingHandles[R]) -> Iterator[JobHandle[R]]:
    client, watcher = waiting.client, waiting.watcher
    if client is None or watcher is None:
        return
    if (workflow := current_workflow()) is not None:
        yield from client.call(lambda _: waiting.wait_in_workflow(workflow))
        return
    deadline = waiting.begin()
    client.call(lambda async_client: waiting.poll(async_client, deadline))
    watching = client.start(watcher.watch)
    try:
        while len(waiting):
            yield from waiting.resolve_handles(client.call(lambda _: watcher.next_finished(deadline)))
    finally:
        client.stop(watching)


async def _iter_completed_async(waiting: _PendingHandles[R]) -> AsyncIterator[JobHandle[R]]:
    client, watcher = waiting.client, waiting.watcher
    if client is None or watcher is None:
        return
    if (workflow := current_workflow()) is not None:
        for handle in await waiting.wait_in_workflow(workflow):
            yield handle
        return
    deadline = waiting.begin()
    await client.call_async(lambda async_client: waiting.poll(async_client, deadline))
    watching = client.start(watcher.watch)
    try:
        while len(waiting):
            for handle in waiting.resolve_handles(await client.call_async(lambda _: watcher.next_finished(deadline))):
                yield handle
    finally:
        client.stop(watching)


def _validate_handles(handles: Iterable[JobHandle[R]]) -> Sequence[JobHandle[R]]:
    handle_list = list(handles)
    for handle in handle_list:
        if not isinstance(handle, JobHandle):
            is_several = isinstance(handle, Iterable) and not isinstance(handle, str)
            raise InvalidRequest(
                f"{handle!r} is not a job handle",
                field="handles",
                hint="unpack the handles: gather(*handles)"
                if is_several
                else "pass a handle from submit() or app.handle(id)",
            )
        if handle.client is not handle_list[0].client:
            raise InvalidRequest(
                "the handles belong to different apps",
                field="handles",
                hint="wait for the jobs of each app separately",
            )
    return handle_list
