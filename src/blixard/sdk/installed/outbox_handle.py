"""The handle of a job that may still be a row in an outbox."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple, TypeVar  # The constructor passes its arguments on, and jobs yield arbitrary values.

from blixard.domain.outcome import AttemptError, OutcomeKind
from blixard.domain.state_machine import JobState
from blixard.domain.values.option_values import Key
from blixard.errors import InvalidRequest, JobFailed, JobNotFound, Unavailable, WaitTimedOut
from blixard.protocol.jobs import JobDetail, WhyView
from blixard.sdk.app import INSTALLED_PATIENCE, App
from blixard.sdk.connection import current_workflow
from blixard.sdk.handle import JobArtifact, JobHandle, R_co
from blixard.sdk.installed.outbox import POLL_SECONDS, decode_request

T = TypeVar("T")


class CommittedRow(NamedTuple):
    request: str
    error: str | None
    created_at: dt.datetime


class _HandleFactory:
    def __init__(self, app: App) -> None:
        self.connection = app.connection
        self.finders: list[Callable[[str], CommittedRow | None]] = []

    def __call__(self, *args: Any, **kwargs: Any) -> JobHandle[Any]:
        return OutboxHandle(self, *args, **kwargs)


def register_outbox(app: App, find: Callable[[str], CommittedRow | None]) -> None:
    """Make the app's handles look for their jobs in an outbox. ``find`` is called in a new thread."""
    if not isinstance(app.connection.handle_factory, _HandleFactory):
        app.connection.handle_factory = _HandleFactory(app)
    app.connection.handle_factory.finders.append(find)


class OutboxHandle(JobHandle[R_co]):
    """Asks the server, then the outboxes, then the server again, since a row is deleted only after its job exists."""

    def __init__(self, factory: _HandleFactory, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._factory = factory

    def detail(self) -> JobDetail:
        try:
            return super().detail()
        except (JobNotFound, Unavailable) as error:
            row = self._find_row()
            if row is not None:
                return _describe_row(self.id, row)
            if isinstance(error, Unavailable):
                raise
        return super().detail()

    def result(self, timeout: float | None = None) -> R_co:
        with contextlib.suppress(JobNotFound):
            return super().result(timeout)
        started = time.monotonic()
        self._wait_for_relay(timeout)
        return super().result(_get_remaining(started, timeout))

    async def result_async(self, timeout: float | None = None) -> R_co:  # noqa: ASYNC109 - named as in asyncio
        with contextlib.suppress(JobNotFound):
            return await super().result_async(timeout)
        started = time.monotonic()
        await self._wait_for_relay_async(timeout)
        return await super().result_async(_get_remaining(started, timeout))

    def stream(self, *, on_restart: Callable[[], object] | None = None, returns: object = None) -> Iterator[Any]:
        self._wait_for_relay(None)
        yield from super().stream(on_restart=on_restart, returns=returns)

    async def stream_async(
        self, *, on_restart: Callable[[], object] | None = None, returns: object = None
    ) -> AsyncIterator[Any]:
        await self._wait_for_relay_async(None)
        async for value in super().stream_async(on_restart=on_restart, returns=returns):
            yield value

    def published(self, key: str, *, wait: float = 0.0, returns: object = None) -> Any:
        with contextlib.suppress(JobNotFound):
            return super().published(key, wait=wait, returns=returns)
        started = time.monotonic()
        if not wait and self._is_waiting(started, None):
            return None
        self._wait_for_relay(wait)
        return super().published(key, wait=_get_wait(started, wait), returns=returns)

    async def published_async(self, key: str, *, wait: float = 0.0, returns: object = None) -> Any:
        with contextlib.suppress(JobNotFound):
            return await super().published_async(key, wait=wait, returns=returns)
        started = time.monotonic()
        if not wait and await asyncio.to_thread(self._is_waiting, started, None):
            return None
        await self._wait_for_relay_async(wait)
        return await super().published_async(key, wait=_get_wait(started, wait), returns=returns)

    def cancel(self) -> JobState:
        return self._call_when_relayed(super().cancel)

    def signal(self, name: str, value: object = None, *, key: Key | None = None) -> None:
        self._call_when_relayed(partial(super().signal, name, value, key=key))

    def why(self) -> WhyView:
        return self._call_when_relayed(super().why)

    def artifacts(self) -> list[JobArtifact]:
        return self._call_when_relayed(super().artifacts)

    def _call_when_relayed(self, operation: Callable[[], T]) -> T:
        try:
            return operation()
        except JobNotFound as missing:
            try:
                self._wait_for_relay(INSTALLED_PATIENCE)
            except (WaitTimedOut, JobFailed) as error:
                missing.hint = error.message
                raise missing from None
        return operation()

    def _wait_for_relay(self, seconds: float | None) -> None:
        started = time.monotonic()
        while self._is_waiting(started, seconds):
            time.sleep(POLL_SECONDS)

    async def _wait_for_relay_async(self, seconds: float | None) -> None:
        if current_workflow() is not None:  # Its event loop has no threads.
            return
        started = time.monotonic()
        while await asyncio.to_thread(self._is_waiting, started, seconds):  # noqa: ASYNC110 -- polls the table
            await asyncio.sleep(POLL_SECONDS)

    def _is_waiting(self, started: float, seconds: float | None) -> bool:
        """Return whether a relay has yet to submit the job. Raises ``JobFailed`` or ``WaitTimedOut``."""
        row = self._find_row()
        if row is None:
            return False
        if row.error is not None:
            message = f"the server rejected the job's row in the outbox: {row.error}"
            raise JobFailed(message, job_id=self.id, error_type=InvalidRequest.__name__)
        if self._factory.connection.is_in_process:
            missing = JobNotFound(self.id)
            missing.hint = "a test has no relay, so call outbox.flush() first"
            raise missing
        if _get_remaining(started, seconds) == 0:
            message = f"job {self.id!r} is still in the outbox after {seconds:g} s"
            raise WaitTimedOut(message, hint="check with `blixard status` that a worker of the app is running")
        return True

    def _find_row(self) -> CommittedRow | None:
        if current_workflow() is not None:  # A replay could not repeat the result.
            return None
        # A new thread has no event loop, and is outside the caller's transaction.
        with ThreadPoolExecutor(1, "blixard outbox") as thread:
            for find in self._factory.finders:
                with contextlib.suppress(Exception):  # This process may have no access to the database.
                    row = thread.submit(find, self.id).result()
                    if row is not None:
                        return row
        return None


def _get_wait(started: float, wait: float) -> float:
    """Return the rest of a wait. It never becomes zero, which would not raise ``WaitTimedOut``."""
    return wait and (_get_remaining(started, wait) or POLL_SECONDS)


def _get_remaining(started: float, seconds: float | None) -> float | None:
    return None if seconds is None else max(0.0, started + seconds - time.monotonic())


def _describe_row(job_id: str, row: CommittedRow) -> JobDetail:
    """Describe a waiting row as a pending job, and a rejected row as a failed one."""
    request = decode_request(row.request)
    spec = request.spec
    (job,) = request.jobs
    error = None if row.error is None else AttemptError(type=InvalidRequest.__name__, message=row.error)
    run_at = row.created_at + dt.timedelta(seconds=job.delay or 0)
    if job.run_at is not None:
        run_at = dt.datetime.fromtimestamp(job.run_at / 1e6, dt.UTC)
    return JobDetail(
        id=job_id,
        namespace="",  # The relay's token decides it.
        name=spec.name,
        state=JobState.PENDING if error is None else JobState.FAILED,
        outcome=None if error is None else OutcomeKind.FAILED,
        error=error,
        queue=spec.queue,
        runtime=spec.runtime,
        isolation=spec.requirements.isolation,
        priority=job.priority,
        sequence=job.sequence,
        tags=spec.tags,
        spec=spec,
        arguments=job.arguments,
        headers=job.headers or {},
        created_at=row.created_at,
        updated_at=row.created_at,
        run_at=run_at,
        attempt=0,
        failures=0,
        lost=0,
        attempts=[],
        cancel_requested=False,
        started_at=None,
        finished_at=None,
        duration=None,
        worker=None,
        exit_code=None,
        batch=None,
        batch_index=None,
        arguments_blob=None,
        result_blob=None,
    )
