"""``JobHandle``: a reference to a submitted job."""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast  # Jobs yield arbitrary values.

import msgspec

from blixard.client.downloads import artifact_path, download
from blixard.client.streams import StreamCursor
from blixard.domain.artifact import Artifact
from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import check_loadable
from blixard.domain.state_machine import JobState
from blixard.domain.values.option_values import Key, check_option_type, parse_optional_key
from blixard.domain.values.typed_json import attach_types, find_types
from blixard.errors import StreamRestarted
from blixard.protocol.bulk import NewCodeRequest, PipelineJobView
from blixard.protocol.jobs import JobDetail, JobResult, ProgressView, SignalRequest, StreamPage, WhyView
from blixard.sdk.connection import current_workflow
from blixard.sdk.empty_paths import refuse_empty_path
from blixard.sdk.losses import warn_discarded_files
from blixard.sdk.parent import Parent
from blixard.sdk.results import fetch_result, inline_result, wait_for_app
from blixard.sdk.values import decode_result, decode_yielded, encode_signal
from blixard.system.local_paths import parse_local_path

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.client.blocking import Client
    from blixard.domain.values.converters import Converter

STREAM_WAIT_SECONDS = 30.0
R_co = TypeVar("R_co", covariant=True)
logger = logging.getLogger(__name__)


class JobArtifact:
    """A file from a job's output directory.

    ``name`` is its path in that directory, ``size`` is in bytes, and ``digest`` is the SHA-256 of its content.
    """

    def __init__(self, client: Client, artifact: Artifact) -> None:
        self._client = client
        self._artifact = artifact
        self.name = artifact.name
        self.size = artifact.size
        self.digest = artifact.digest
        self.content_type = artifact.content_type

    def __repr__(self) -> str:
        return f"<artifact {self.name}, {self.size} bytes>"

    def read(self) -> bytes:
        """Return the file's content. Raises ``BlobNotFound`` if the job's retention period has expired.

        A file above 1 GiB raises ``LimitExceeded``. Use ``download`` for it.
        """
        check_loadable(self.digest, self.size)
        return self._client.get_blob(self.digest)

    def download(self, path: str | os.PathLike[str]) -> Path:
        """Save the file to ``path``, overwriting any existing file, and return the path written.

        If ``path`` is a directory, the file is saved in it under its own name. Raises ``BlobNotFound`` if the content
        is no longer stored, and ``InvalidRequest`` if the path is not writable.
        """
        refuse_empty_path(path, "download")
        target = parse_local_path(path, "path")
        if target.is_dir():
            target = artifact_path(target, msgspec.structs.replace(self._artifact, name=self.name.rpartition("/")[2]))

        async def save(client: AsyncClient) -> None:
            await download(client, self._artifact, target)

        self._client.call(save)
        return target


class JobHandle(Parent, Generic[R_co]):
    """A reference to a submitted job. Save its ``id`` to recreate the handle later with ``App.handle(id)``."""

    def __init__(
        self,
        client: Client,
        job_id: str,
        encoding: Encoding | None = None,
        function: Callable[..., object] | None = None,
        *,
        is_installed: bool = False,
    ) -> None:
        self.client = client
        self._is_installed = is_installed
        self._encoding = encoding
        self.function = function
        self._result: JobResult | None = None
        """The job's outcome, if ``as_completed`` has already received it."""
        self.id = job_id

    def __repr__(self) -> str:
        return f"<job {self.id}>"

    def result(self, timeout: float | None = None) -> R_co:
        """Wait for the job to finish and return the function's result.

        In embedded mode, waiting is what runs the job. If the server restarts, the call retries for up to
        ``server.patience``.

        Raises ``JobFailed`` (with the remote traceback), ``JobTimedOut``, ``JobExpired``, ``JobCancelled`` or
        ``WorkerLost`` if the job did not complete. Raises ``WaitTimedOut`` after ``timeout`` seconds, without
        cancelling the job.
        """
        if self._result is not None and self._result.result_blob is None:
            return self._decode_cached(self._result)
        return self._decode_result(*self.client.ask(lambda client: self._fetch(client, timeout), waits=True))

    async def result_async(self, timeout: float | None = None) -> R_co:  # noqa: ASYNC109 - named as in asyncio
        """Asynchronous version of ``result``."""
        if self._result is not None and self._result.result_blob is None:
            return self._decode_cached(self._result)
        return self._decode_result(*await self.client.call_async(lambda client: self._fetch(client, timeout)))

    async def _fetch(
        self,
        client: AsyncClient,
        timeout: float | None,  # noqa: ASYNC109 - named as in asyncio
    ) -> tuple[JobResult, bytes | None]:
        if timeout is not None:
            check_option_type("timeout", timeout, Real, "a number of seconds")
        if self._result is None and self._is_installed and current_workflow() is None:
            end = await wait_for_app(client, self.id, timeout)
        else:
            end = self._result or await client.result(self.id, timeout=timeout)
        return end, await fetch_result(client, end, self.function)

    def _decode_cached(self, end: JobResult) -> R_co:
        return self._decode_result(end, inline_result(end, self.function))

    def _decode_result(self, end: JobResult, data: bytes | None) -> R_co:
        warn_discarded_files(end)
        return cast("R_co", decode_result(self._encoding, data and attach_types(data, end.types), self.function))

    def note_end(self, end: JobResult) -> None:
        """Cache the job's outcome, so that ``result`` does not have to request it."""
        self._result = end

    @property
    def later(self) -> R_co:
        """The handle, typed as the job's result, so that it type-checks as an argument to another job."""
        return cast("R_co", self)

    def detail(self) -> JobDetail:
        """Fetch the full details of the job."""
        return self.client.job(self.id)

    def progress(self) -> ProgressView | None:
        """Return the progress that the job reported most recently, or None if it has not reported any."""
        return self.detail().progress

    def state(self) -> JobState:
        return self.detail().state

    def done(self) -> bool:
        """Return whether the job has finished, successfully or not."""
        return self.state().is_terminal

    def cancel(self) -> JobState:
        """Cancel the job and return its state. Raises ``InvalidTransition`` if it has already finished."""
        return self.client.cancel(self.id).state

    def retry(
        self,
        *,
        new_code: bool | str | os.PathLike[str] = False,
        pipeline: bool = False,
        reopen: str | Sequence[str] = (),
    ) -> JobState:
        """Requeue a failed or cancelled job and return its state. Raises ``InvalidTransition`` in any other state.

        ``pipeline=True`` also requeues the jobs that failed or were cancelled along with it. Completed jobs keep their
        results, and durable steps are preserved.

        ``new_code=True`` does the same, but with the current version of the code. If the handle is not bound to a
        function, the code is looked up in the current directory; pass a path to select the file. Raises
        ``InvalidRequest`` if the code is not found or lacks a function that would be called again.

        ``reopen`` takes the ids of a workflow's failed children or maps. They run again even though the workflow has
        handled their failures. It implies ``pipeline=True``.

        Jobs keep the options they were submitted with. New code that has changed them raises ``InvalidRequest``.
        """
        check_option_type("new_code", new_code, bool | str | os.PathLike, "a boolean or a path")
        check_option_type("reopen", reopen, Iterable, "an id or a list of ids")
        self._result = None
        children = [reopen] if isinstance(reopen, str) else list(reopen)
        if (pipeline or children) and new_code is False:
            return self._retried_state(self.client.retry_with_code(self.id, NewCodeRequest(reopen=children)).jobs)
        if new_code is False:
            return self.client.retry(self.id).state
        from blixard.sdk.new_code import NewCodeRetrier  # Imported lazily: it pulls in the bundler.

        file = None if new_code is True else Path(new_code)
        retried = self.client.call(
            lambda client: NewCodeRetrier(client, file, self.function).retry(self.id, NewCodeRequest(reopen=children))
        )
        for warning in retried.warnings:
            logger.warning("%s", warning)
        return self._retried_state(retried.jobs)

    def _retried_state(self, retried: list[PipelineJobView]) -> JobState:
        # A workflow's child is not listed, because the workflow is retried in its place.
        return next((job.state for job in retried if job.id == self.id), None) or self.state()

    def signal(self, name: str, value: object = None, *, key: Key | None = None) -> None:
        """Send a signal, which the job receives with ``wait_for(name)``.

        The signal is stored durably, so it can be sent before the job waits. ``key`` is an idempotency key:
        repeating it does not send a second signal. Raises ``ValueRefused`` if the value cannot be serialized, and
        ``InvalidTransition`` if the job has finished.
        """
        data, key = encode_signal(value, self._encoding), parse_optional_key("key", key)
        self.client.signal(self.id, SignalRequest(name=name, value=msgspec.Raw(data), key=key, types=find_types(data)))

    def _decode_page(self, page: StreamPage, returns: Converter | None) -> Iterator[Any]:
        for index, value in enumerate(page.values):
            data = attach_types(bytes(value), page.types.get(index))
            yield decode_yielded(self._encoding, data, self.function, returns)

    def stream(self, *, on_restart: Callable[[], object] | None = None, returns: object = None) -> Iterator[Any]:
        """Yield the values that the job yields or emits, as they arrive. If it fails, raise the errors of ``result``.

        If a retry withdraws a value that was already yielded, raise ``StreamRestarted``. With ``on_restart``, call it
        instead, and start again with the values that hold. ``returns`` is the type of the values, as in ``wait_for``.
        """
        cursor, converter = StreamCursor(on_restart), _parse_returns(returns)
        while not cursor.has_ended:
            try:
                page = self.client.stream(self.id, after=cursor.after, since=cursor.since, wait=STREAM_WAIT_SECONDS)
            except StreamRestarted as error:
                cursor.restart(error)
                continue
            cursor.advance(page)
            yield from self._decode_page(page, converter)
        self.result()

    async def stream_async(
        self, *, on_restart: Callable[[], object] | None = None, returns: object = None
    ) -> AsyncIterator[Any]:
        """Asynchronous version of ``stream``, for use with ``async for``. ``on_restart`` may be asynchronous."""
        cursor, converter = StreamCursor(on_restart), _parse_returns(returns)
        while not cursor.has_ended:
            try:
                page = await self.client.call_async(partial(_stream_page, job_id=self.id, cursor=cursor))
            except StreamRestarted as error:
                if isinstance(restarting := cursor.restart(error), Awaitable):
                    await restarting
                continue
            cursor.advance(page)
            for value in self._decode_page(page, converter):
                yield value
        await self.result_async()

    def published(self, key: str, *, wait: float = 0.0, returns: object = None) -> Any:
        """Return the value that the job has last published under ``key``, or None if there is none.

        With ``wait``, wait up to that many seconds for the key instead, and then raise ``WaitTimedOut``. If the job
        ends without it, raise the same errors as ``result``, or ``NotFound``. ``returns`` is the type of the value,
        as in ``wait_for``.
        """
        from blixard.sdk.published import PublishedRead  # Imported lazily: few programs need it.

        read = PublishedRead(self.id, key, wait, returns, self._encoding)
        return read.decode(self.client.call(lambda client: read.fetch(client, self.function)))

    async def published_async(self, key: str, *, wait: float = 0.0, returns: object = None) -> Any:
        """Asynchronous version of ``published``."""
        from blixard.sdk.published import PublishedRead  # Imported lazily, as above.

        read = PublishedRead(self.id, key, wait, returns, self._encoding)
        return read.decode(await self.client.call_async(lambda client: read.fetch(client, self.function)))

    def artifacts(self) -> list[JobArtifact]:
        """Return the output files of the job's most recent finished attempt, sorted by name."""
        return [JobArtifact(self.client, artifact) for artifact in self.client.artifacts(self.id).artifacts]

    def why(self) -> WhyView:
        """Explain why the job is not running and what would unblock it."""
        return self.client.why(self.id)


async def _stream_page(client: AsyncClient, *, job_id: str, cursor: StreamCursor) -> StreamPage:
    return await client.stream(job_id, after=cursor.after, since=cursor.since, wait=STREAM_WAIT_SECONDS)


def _parse_returns(returns: object) -> Converter | None:
    from blixard.job.step_values import parse_returns  # Imported lazily: few programs read streams.

    return parse_returns(returns)
