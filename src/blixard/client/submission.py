"""Builds and submits jobs, for both the command line and the SDK.

Large arguments are uploaded as blobs, and batches are split into requests of bounded size.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from blixard.domain.dependency import Dependency
from blixard.domain.grants import InputFile, check_input_path
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE, check_id
from blixard.domain.job import NewJob
from blixard.domain.rules.batch import batch_identity
from blixard.domain.rules.limits import MAX_BATCH_JOBS, MAX_BLOB_BYTES, MAX_INLINE_ARGUMENTS_BYTES, MAX_INPUTS, MIB
from blixard.domain.spec import JobSpec
from blixard.domain.text.quantities import format_sizes
from blixard.domain.unique import Unique, UniquePolicy, UniqueScope, check_unique
from blixard.domain.values.typed_json import find_types
from blixard.errors import InvalidRequest, LimitExceeded, NotFound, QuotaExceeded
from blixard.protocol.jobs import BatchView, SubmitRequest
from blixard.protocol.transport.transfers import transfer_all
from blixard.system.platforms import to_posix

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient

REQUEST_BYTES = 4 * MIB
"""Maximum total size of the arguments in one request, well below the server's limit."""
QUOTA_RETRY_SECONDS = 1.0
"""Delay before retrying after a quota error that has no ``retry_after``."""
PLAIN = NewJob()
J = TypeVar("J")
K = TypeVar("K", bound=Hashable)
MIN_PROGRESS_BYTES = 16 * MIB
F = TypeVar("F", bound=str | bytes)


def path_in_job(file: str, *, expands_home: bool = False) -> str:
    """Return a local file's path in the job: its relative path, or its base name if it is absolute or outside.

    With ``expands_home``, a leading ``~`` means a home directory, which counts as outside.
    """
    clean = to_posix(os.path.normpath(file))
    is_outside = Path(clean).anchor or clean.startswith("..") or (expands_home and clean.startswith("~"))
    return Path(clean).name if is_outside else clean


def collect_inputs(
    files: Sequence[tuple[str, F]],
    field: str,
    *,
    grant: Callable[[str], str],
    rename: Callable[[str], str] | None = None,
) -> dict[str, F]:
    """Validate pairs of a path in the job and a local path or content, and return them as a dictionary.

    For hints, ``grant`` returns the option that reads a large file in place, and ``rename`` the option that tells two
    files of the same name apart. Raises ``InvalidRequest`` or ``LimitExceeded``.
    """
    if len(files) > MAX_INPUTS:
        raise LimitExceeded(
            f"{field} has {len(files)} files; the limit is {MAX_INPUTS} (MAX_INPUTS)",
            field=field,
            hint="pass the directory that contains the files",
        )
    inputs: dict[str, F] = {}
    for job_path, file in files:
        if job_path == ".":
            raise InvalidRequest(
                f"{field}: an input cannot replace the job's working directory",
                field=field,
                hint="name the files and subdirectories that the job needs",
            )
        check_input_path(job_path)
        if job_path in inputs:
            raise InvalidRequest(
                f"{field}: {file!r} and {inputs[job_path]!r} would both be placed at {job_path}",
                field=field,
                hint=None if rename is None else f"use distinct paths: {rename(job_path)}",
            )
        if isinstance(file, str):
            _check_input_size(Path(file), field, grant(file))
        inputs[job_path] = file
    return inputs


def _check_input_size(path: Path, field: str, grant: str) -> None:
    """Raise ``LimitExceeded`` if a file is too large to upload. ``grant`` is the option to suggest instead."""
    if path.is_file() and (size := path.stat().st_size) > MAX_BLOB_BYTES:
        has, allowed = format_sizes(size, MAX_BLOB_BYTES)
        raise LimitExceeded(
            f"{field}: {path} is {has}; the limit is {allowed} (MAX_BLOB_BYTES)",
            field=field,
            hint=f"a worker on the same host can read it in place: {grant}",
        )


def collect_dependencies(named: Iterable[tuple[str, Dependency]]) -> tuple[Dependency, ...]:
    """Validate pairs of an option's name and a dependency. A job may be listed twice if the condition is the same."""
    by_job: dict[str, tuple[str, Dependency]] = {}
    for field, dependency in named:
        check_id(dependency.job, field=field)
        first_field, first = by_job.setdefault(dependency.job, (field, dependency))
        if field != first_field:
            raise InvalidRequest(f"{field} and {first_field} both specify {first.job}", field=field)
        if dependency != first:
            raise InvalidRequest(
                f"{field} lists job {first.job} with two conditions, {first.on} and {dependency.on}", field=field
            )
    return tuple(dependency for _, dependency in by_job.values())


def make_unique(key: str, scope: str | float, policy: UniquePolicy, field: str) -> Unique:
    """Return a validated unique key. ``scope`` is the name of a scope, or the seconds for which the key is held."""
    if isinstance(scope, str):
        unique = Unique(key=key, scope=UniqueScope(scope), policy=policy)
    else:
        unique = Unique(key=key, scope=UniqueScope.TIME, seconds=scope, policy=policy)
    check_unique(unique, field)
    return unique


def check_start_time(run_at: object, delay: object, fields: tuple[str, str]) -> None:
    """Raise ``InvalidRequest`` if both a start time and a delay are set. ``fields`` names the two options."""
    if run_at is not None and delay is not None:
        raise InvalidRequest(f"{' and '.join(fields)} cannot be combined", field=fields[1], hint="use only one of them")


async def make_job(
    client: AsyncClient,
    arguments: bytes,
    template: NewJob = PLAIN,
    *,
    job_id: str | None = None,
    inputs: Sequence[InputFile] = (),
) -> NewJob:
    """Return a copy of ``template`` with these arguments.

    Arguments larger than ``MAX_INLINE_ARGUMENTS_BYTES`` are uploaded as a blob.
    """
    if (types := find_types(arguments)) is not None:
        template = msgspec.structs.replace(template, types=types)
    if len(arguments) > MAX_INLINE_ARGUMENTS_BYTES:
        digest = await client.put_blob(bytes(arguments))
        return msgspec.structs.replace(template, id=job_id, arguments_blob=digest, inputs=tuple(inputs))
    return msgspec.structs.replace(template, id=job_id, arguments=msgspec.Raw(arguments), inputs=tuple(inputs))


def group_jobs(jobs: Iterable[tuple[K, NewJob]]) -> list[tuple[K, list[NewJob]]]:
    """Group pairs of a kind, such as a spec, and a job into the parts of one submission.

    A part has at most ``MAX_BATCH_JOBS`` jobs of one kind. The jobs of each sequence keep their order across the parts.
    """
    parts: list[tuple[K, list[NewJob]]] = []
    last_of_kind: dict[K, int] = {}
    last_of_sequence: dict[str, int] = {}
    for kind, job in jobs:
        index = last_of_kind.get(kind, -1)
        earliest = 0 if job.sequence is None else last_of_sequence.get(job.sequence, 0)
        if index < earliest or len(parts[index][1]) == MAX_BATCH_JOBS:
            index = len(parts)
            last_of_kind[kind] = index
            parts.append((kind, []))
        parts[index][1].append(job)
        if job.sequence is not None:
            last_of_sequence[job.sequence] = index
    return parts


async def upload_file(client: AsyncClient, source: Path | bytes, report: Callable[[str], None]) -> str:
    """Upload an input file and return its digest. ``report`` receives the progress of a large one."""
    size = _measure_file(source)
    if size < MIN_PROGRESS_BYTES:
        return await client.put_blob(source)
    from blixard.protocol.transport.progress import show_progress  # Imported lazily: most inputs are small.

    async with show_progress("upload", source, [size], report) as progress:
        with progress.track_file(size):
            return await client.put_blob(source)


def _measure_file(source: Path | bytes) -> int:
    return source.stat().st_size if isinstance(source, Path) and source.is_file() else 0


async def upload_inputs(
    client: AsyncClient, inputs: Mapping[str, Path | bytes], field: str, report: Callable[[str], None]
) -> list[InputFile]:
    """Upload files and directories concurrently, and return them sorted by their paths in the job, which are the keys.

    ``report`` receives the progress of slow uploads, and the skipped entries of directories.
    """

    async def upload(path: str) -> InputFile:
        source = inputs[path]
        if isinstance(source, bytes) or not source.is_dir():
            return InputFile(path=path, digest=await upload_file(client, source, report))
        from blixard.client.inputs.scan import DirectoryScan  # Imported lazily: most jobs have no directory.
        from blixard.client.inputs.upload import upload_directory

        scan = DirectoryScan(source, field)
        if notice := scan.describe_skipped():
            report(notice)
        return InputFile(path=f"{path}/", digest=await upload_directory(client, scan, report))

    return await transfer_all(sorted(inputs), upload)


async def check_readable(client: AsyncClient) -> None:
    """Raise ``Forbidden`` if the client lacks read access, before it submits jobs whose results it cannot fetch."""
    await client.jobs(limit=1)


async def add_named_image(client: AsyncClient, spec: JobSpec, identity: str) -> str:
    """Return a map's identity with its named image included, so that rebuilding the image starts a new map."""
    if spec.requirements.image is None:
        return identity
    try:
        named = await client.images.show(spec.requirements.image)
    except NotFound:  # Either the name refers to a guest image, or the submission will be rejected.
        return identity
    return batch_identity(DEFAULT_NAMESPACE, identity, [named.digest.encode()])


async def submit_batch(
    client: AsyncClient,
    spec: JobSpec,
    batch: BatchView,
    size_of: Callable[[int], int],
    make_jobs: Callable[[range], Awaitable[list[NewJob]]],
    on_quota: Callable[[QuotaExceeded], None],
    allow: Callable[[int], Awaitable[int]] | None = None,
) -> None:
    """Submit a batch's remaining jobs. After an interruption, this resumes without submitting any job twice.

    ``size_of`` returns the size of a job's arguments. ``make_jobs`` builds the jobs of one request while the previous
    request is in flight. ``allow`` waits until the job at an index may be submitted, and returns the end of the
    permitted range. For ``on_quota``, see ``submit_within_quota``.
    """

    async def send(start: int, first: int, jobs: Sequence[NewJob]) -> None:
        request = SubmitRequest(spec=spec, jobs=list(jobs), batch=batch.id, first_index=start + first)
        await client.submit_many(request)

    # Keep one request in flight: jobs run in the order they are stored, and concurrent requests could be reordered.
    in_flight: asyncio.Task[None] | None = None
    index = batch.submitted
    try:
        while index < batch.total:
            end = batch.total if allow is None else min(await allow(index), batch.total)
            numbers = _next_chunk_range(index, end, size_of)
            jobs = await make_jobs(numbers)
            if in_flight is not None:
                await in_flight
            sending = submit_within_quota(jobs, partial(send, index), on_quota)
            in_flight = asyncio.create_task(sending, name=f"submit from {index}")
            index = numbers.stop
        if in_flight is not None:
            await in_flight
    finally:
        if in_flight is not None:
            in_flight.cancel()
            await asyncio.gather(in_flight, return_exceptions=True)


async def submit_within_quota(
    jobs: Sequence[J],
    send: Callable[[int, Sequence[J]], Awaitable[object]],
    on_quota: Callable[[QuotaExceeded], None],
    sleep: Callable[[float], Awaitable[None]] | None = None,
) -> None:
    """Submit jobs by calling ``send(offset, jobs)``, waiting whenever a quota is exhausted.

    The jobs that fit are submitted immediately, and the rest as capacity frees up. ``on_quota`` is called before each
    wait.
    """
    first, count = 0, len(jobs)
    while first < len(jobs):
        try:
            await send(first, jobs[first : first + count])
        except QuotaExceeded as error:
            count = min(count, len(jobs) - first)
            count = count // 2 if error.quota == "storage" else min(error.allowed - error.used, count - 1)
            if count > 0:
                continue
            on_quota(error)
            await (sleep or asyncio.sleep)(error.retry_after or QUOTA_RETRY_SECONDS)
        else:
            first += count
        count = len(jobs) - first


def _next_chunk_range(first: int, total: int, size_of: Callable[[int], int]) -> range:
    """Return the index range of the next request, which always includes the job at ``first``, whatever its size."""
    size = 0
    for index in range(first, min(first + MAX_BATCH_JOBS, total)):
        size += size_of(index)
        if index > first and size > REQUEST_BYTES:
            return range(first, index)
    return range(first, min(first + MAX_BATCH_JOBS, total))
