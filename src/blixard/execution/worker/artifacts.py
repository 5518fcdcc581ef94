"""Upload the files that attempts write to their output directories."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import msgspec

from blixard.domain.artifact import Artifact, check_artifact_name, guess_content_type
from blixard.domain.clock import Clock
from blixard.domain.job_io.checkpoint import CheckpointMetadata, EncodedMetadata
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError
from blixard.domain.rules.features import Feature
from blixard.errors import BlixardError, InvalidRequest, LimitExceeded, NotSupportedHere, StoreFull
from blixard.execution.backends.files.output_files import OutputFile, OutputLimitExceeded, find_files, open_file
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.uploads import AttemptUploads, FullDiskHandler
from blixard.protocol.transport.transfers import transfer_all
from blixard.system.descriptors import find_reopening_path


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

    def make_uploads(self, ref: AttemptRef, on_full: FullDiskHandler | None = None) -> AttemptUploads:
        return AttemptUploads(self._gateway, self._session, ref, self._clock, on_full)

    async def ship(self, ref: AttemptRef, directory_path: str, uploads: AttemptUploads) -> AttemptError | None:
        """Upload an output directory's files, up to the limits. Return an error if any were skipped.

        Retries while the store is unreachable. Raises the gateway's other errors, and ``OSError``.
        """
        artifacts, problem = await self._upload_directory(directory_path, uploads)
        if artifacts:
            await uploads.retry(lambda: self._gateway.put_artifacts(self._session, ref, artifacts))
        return problem

    async def ship_checkpoint(self, ref: AttemptRef, directory_path: str, payload: bytes) -> bool:
        """Store a directory as the job's checkpoint, and remove it. Return whether the metadata was stored too.

        Retries while the store is unreachable. Raises ``StoreFull``, the gateway's other errors, and ``OSError``.
        """
        uploads = self.make_uploads(ref, _give_up)
        try:
            metadata = _read_metadata(payload)
            files, problem = await self._upload_directory(directory_path, uploads)
            if problem is not None:
                raise LimitExceeded(problem.message, hint=problem.hint)
            return await uploads.retry(lambda: self._put_checkpoint(ref, files, metadata))
        finally:
            await self.remove(directory_path)

    async def _put_checkpoint(self, ref: AttemptRef, files: list[Artifact], metadata: EncodedMetadata) -> bool:
        features = await self._gateway.list_features()
        if Feature.JOB_CHECKPOINTS not in features:
            raise NotSupportedHere(
                "the server does not support job.checkpoint()", hint="upgrade it; in a cluster, upgrade every node"
            )
        has_metadata = Feature.CHECKPOINT_METADATA in features
        await self._gateway.put_checkpoint(self._session, ref, files, metadata if has_metadata else None)
        return has_metadata

    async def _upload_directory(
        self, directory_path: str, uploads: AttemptUploads
    ) -> tuple[list[Artifact], AttemptError | None]:
        directory = os.open(directory_path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            files, problem = await asyncio.to_thread(_find_artifacts, directory)
            return await transfer_all(files, lambda file: self._upload(directory, file, uploads)), problem
        finally:
            os.close(directory)

    async def remove(self, directory_path: str) -> None:
        """Remove an output directory, if it exists."""
        with contextlib.suppress(OSError):  # leftovers are removed with the worker's own directory
            await asyncio.to_thread(remove_tree, directory_path)

    async def _upload(self, directory: int, file: OutputFile, uploads: AttemptUploads) -> Artifact:
        descriptor = open_file(directory, file.name)
        try:
            path = Path(find_reopening_path(descriptor))
            digest = await uploads.retry(lambda: self._gateway.put_file(path))
            size = os.fstat(descriptor).st_size
        finally:
            os.close(descriptor)
        return Artifact(name=file.name, size=size, digest=digest, content_type=guess_content_type(file.name))


def _read_metadata(payload: bytes) -> EncodedMetadata:
    try:
        position = msgspec.json.decode(payload, type=CheckpointMetadata).position
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidRequest(f"invalid metadata of a checkpoint: {error}", field="payload") from error
    return EncodedMetadata(payload.decode(), 0 if position is None else position.stream_length)


def _give_up(error: StoreFull) -> None:
    """Pass a full store on to the job, which can continue without this checkpoint."""
    raise error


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
