"""Upload the files that attempts write to their output directories."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

from blixard.domain.artifact import Artifact, check_artifact_name, guess_content_type
from blixard.domain.clock import Clock
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError
from blixard.errors import BlixardError, InvalidRequest, LimitExceeded, StoreFull
from blixard.execution.backends.files.output_files import OutputFile, OutputLimitExceeded, find_files, open_file
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS

T = TypeVar("T")
FullDiskHandler = Callable[[StoreFull], None]
"""Called whenever the store has no space for an upload. It may raise to end the retries."""
logger = logging.getLogger(__name__)


class ArtifactShipper:
    """Uploads each attempt's output directory before its outcome is reported."""

    def __init__(self, gateway: WorkerGateway, session: str, directory: Path, clock: Clock) -> None:
        self._gateway = gateway
        self._session = session
        self._prefix = f"{directory}/output-{session}-"
        self._clock = clock
        self._number = 0

    def new_output_path(self) -> str:
        """Return an unused path for an output directory."""
        self._number += 1
        return f"{self._prefix}{self._number}"

    async def ship(
        self, ref: AttemptRef, directory_path: str, on_full: FullDiskHandler | None = None
    ) -> AttemptError | None:
        """Upload an output directory's files, up to the limits. Return an error if any were skipped.

        Retries while the store is unreachable. Raises the gateway's other errors, and ``OSError``.
        """
        directory = os.open(directory_path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            files, problem = await asyncio.to_thread(_find_artifacts, directory)
            artifacts = [await self._upload(directory, file, on_full) for file in files]
        finally:
            os.close(directory)
        if artifacts:
            await retry_upload(lambda: self._gateway.put_artifacts(self._session, ref, artifacts), self._clock, on_full)
        return problem

    async def remove(self, directory_path: str) -> None:
        """Remove an output directory, if it exists."""
        with contextlib.suppress(OSError):  # leftovers are removed with the worker's own directory
            await asyncio.to_thread(remove_tree, directory_path)

    async def _upload(self, directory: int, file: OutputFile, on_full: FullDiskHandler | None) -> Artifact:
        descriptor = open_file(directory, file.name)
        try:
            path = Path(f"/proc/self/fd/{descriptor}")
            digest = await retry_upload(lambda: self._gateway.put_file(path), self._clock, on_full)
            size = os.fstat(descriptor).st_size
        finally:
            os.close(descriptor)
        return Artifact(name=file.name, size=size, digest=digest, content_type=guess_content_type(file.name))


async def retry_upload(call: Callable[[], Awaitable[T]], clock: Clock, on_full: FullDiskHandler | None) -> T:
    """Repeat an upload while the store is unreachable or full."""
    backoff = Backoff(clock)
    while True:
        try:
            return await call()
        except RETRYABLE_ERRORS as error:
            if on_full is not None and isinstance(error, StoreFull):
                on_full(error)
            logger.warning("failed to upload a result or an artifact; retrying: %s", error)
        await backoff.pause()


def _find_artifacts(directory: int) -> tuple[list[OutputFile], AttemptError | None]:
    """Return the files to upload, and an error if any are skipped."""
    kept: list[OutputFile] = []
    problem: AttemptError | None = None
    try:
        for file in find_files(directory):
            try:
                check_artifact_name(file.name)
            except InvalidRequest as error:
                problem = problem or _artifact_error("ArtifactNotKept", error.message, error.hint)
            else:
                kept.append(file)
    except OutputLimitExceeded as error:
        return kept, _artifact_error("ArtifactsTooLarge", error.message)
    return kept, problem


def _artifact_error(kind: str, message: str, hint: str | None = None) -> AttemptError:
    hint = hint or "write less data to the output directory, or combine many files into one archive"
    return AttemptError(type=kind, message=f"the job's output directory: {message}", hint=hint, retryable=False)


def unreadable_output_error(error: OSError | BlixardError) -> AttemptError:
    """Return the error for an output directory that cannot be uploaded. It is retryable unless a limit was exceeded."""
    return AttemptError(
        type=type(error).__name__,
        message=f"the job's output directory cannot be stored: {error}",
        hint=getattr(error, "hint", None),
        retryable=not isinstance(error, LimitExceeded),
    )
