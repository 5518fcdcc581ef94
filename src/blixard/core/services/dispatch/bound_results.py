"""Bind the results of other jobs to the arguments of a claimed job, and their artifacts to its input files."""

from __future__ import annotations

import posixpath
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from blixard.core.storage.repositories.artifacts import ArtifactRepository
from blixard.core.storage.repositories.batches import BatchRepository
from blixard.core.storage.repositories.jobs import JobRepository
from blixard.core.storage.slices import in_turns, map_in_turns
from blixard.domain.dependency import INPUT_FILES
from blixard.domain.grants import InputFile, check_input_paths
from blixard.domain.lease import BoundResult, ClaimedJob
from blixard.domain.rules.batch import batch_job_id, is_batch_id
from blixard.domain.rules.limits import MAX_BOUND_BYTES, MAX_BOUND_FILES
from blixard.domain.state_machine import JobState
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import JobResult

INDEX_PLACEHOLDER = "{index}"
"""In the directory for a batch's files, this stands for the index of the job that wrote each file."""
RESULTS_PER_READ = 250
"""The results of one read take at most 16 MiB."""
REFERENCES_PER_TURN = 2_000
_SEPARATE = "use distinct file names, or a directory for each job: input={'a': first, 'b': second}"


class _Artifact(msgspec.Struct, frozen=True):
    """A file of the job ``source``, whose path holds ``INPUT_FILES``, a directory and, for a batch, an index."""

    source: BoundResult
    name: str
    digest: str

    @property
    def batch(self) -> str | None:
        """The id of the batch, if the files of a whole batch were requested."""
        return self.source.job.rpartition(".")[0] if self.source.path[2:] else None

    def get_path(self, *, by_index: bool) -> str:
        """Return the path in the receiving job. With ``by_index``, each job of the batch has its own directory."""
        directory = str(self.source.path[1])
        if by_index and INDEX_PLACEHOLDER not in directory:
            directory = posixpath.join(directory, INDEX_PLACEHOLDER)
        if self.batch:
            directory = directory.replace(INDEX_PLACEHOLDER, str(self.source.path[2]))
        return posixpath.join(directory, self.name).removeprefix("./")


class ResultBinder:
    def __init__(self, jobs: JobRepository, batches: BatchRepository, artifacts: ArtifactRepository) -> None:
        self._artifacts = artifacts
        self._jobs = jobs
        self._batches = batches

    async def bind(self, claimed: Sequence[ClaimedJob]) -> list[ClaimedJob]:
        """Return the jobs with their referenced results filled in, or with ``problem`` set if one is unavailable."""
        return [await self._bind(job) if job.results else job async for job in in_turns(claimed)]

    async def _bind(self, job: ClaimedJob) -> ClaimedJob:
        items = [
            expanded
            async for item in in_turns(job.results)
            for expanded in await self._expand_batch(job.ref.namespace, item)
        ]
        job_ids = sorted({item.job for item in items})
        uses = Counter(item.job for item in items if item.path[0] != INPUT_FILES)
        found, size = await self._read_results(job.ref.namespace, job_ids, uses)
        missing_id = next((job_id for job_id in job_ids if job_id not in found), None)
        unfinished_id = next((r.id for r in found.values() if r.state is not JobState.COMPLETED), None)
        if missing_id is not None:
            return msgspec.structs.replace(
                job, results=(), problem=f"the result of job {missing_id} is required, but that job has been removed"
            )
        if unfinished_id is not None:
            return msgspec.structs.replace(
                job,
                results=(),
                problem=(
                    f"the result of job {unfinished_id} is required, but that job is {found[unfinished_id].state} again"
                ),
            )
        if sources := [item for item in items if item.path[0] == INPUT_FILES]:
            try:
                job = msgspec.structs.replace(job, inputs=await self._list_inputs(job, sources))
            except InvalidRequest as error:
                return msgspec.structs.replace(job, results=(), problem=f"{error.message}; {error.hint or _SEPARATE}")
        if size > MAX_BOUND_BYTES:
            problem = (
                f"the results passed to this job total {size} bytes; the limit is {MAX_BOUND_BYTES} (MAX_BOUND_BYTES)"
            )
            return msgspec.structs.replace(job, results=(), problem=problem)
        arguments = [item for item in items if item.path[0] != INPUT_FILES]
        results = await map_in_turns(lambda item: _attach_result(item, found), arguments, REFERENCES_PER_TURN)
        return msgspec.structs.replace(job, results=tuple(results))

    async def _read_results(
        self, namespace: str, job_ids: Sequence[str], uses: Counter[str]
    ) -> tuple[dict[str, JobResult], int]:
        """Return the results and the size of all uses of their values. Unused and excess values are dropped."""
        found: dict[str, JobResult] = {}
        size = 0
        for start in range(0, len(job_ids), RESULTS_PER_READ):
            for result in await self._jobs.results(namespace, job_ids[start : start + RESULTS_PER_READ]):
                size += uses[result.id] * (len(result.result or b"") + len(result.types or ""))
                is_needed = uses[result.id] and size <= MAX_BOUND_BYTES
                found[result.id] = result if is_needed else msgspec.structs.replace(result, result=None)
        return found, size

    async def _list_inputs(self, job: ClaimedJob, sources: Sequence[BoundResult]) -> tuple[InputFile, ...]:
        """Return the job's own input files and the artifacts of ``sources``. Raises ``InvalidRequest``."""
        ids = [item.job for item in sources]
        found = await self._artifacts.list_for_jobs(job.ref.namespace, ids, MAX_BOUND_FILES + 1)
        if len(job.inputs) + len(found) > MAX_BOUND_FILES:
            raise InvalidRequest(
                f"the job has more than {MAX_BOUND_FILES} input files (MAX_BOUND_FILES)",
                hint="combine them into an archive",
            )
        artifacts = [_Artifact(sources[index], name, digest) for index, name, digest in found]
        conflicting = _find_conflicting_batches(artifacts)
        digests = {file.path: file.digest for file in job.inputs}
        for artifact in artifacts:
            path = artifact.get_path(by_index=artifact.batch in conflicting)
            if digests.setdefault(path, artifact.digest) != artifact.digest:
                raise InvalidRequest(f"the file {path!r} of job {artifact.source.job} conflicts with another input")
        check_input_paths(list(digests))
        return tuple(InputFile(path=path, digest=digest) for path, digest in digests.items())

    async def _expand_batch(self, namespace: str, item: BoundResult) -> list[BoundResult]:
        """Expand a reference to a batch into one reference per job, each with its index in the list argument."""
        batch = await self._batches.find(namespace, item.job) if is_batch_id(item.job) else None
        if batch is None:
            return [item]
        return await map_in_turns(
            lambda index: msgspec.structs.replace(item, job=batch_job_id(batch.id, index), path=(*item.path, index)),
            range(batch.total),
            REFERENCES_PER_TURN,
        )


def _find_conflicting_batches(artifacts: Sequence[_Artifact]) -> set[str]:
    """Return the batches in which two jobs wrote different files of the same name."""
    digests: dict[tuple[str, str], str] = {}
    conflicting = set()
    for artifact in artifacts:
        if artifact.batch and digests.setdefault((artifact.batch, artifact.name), artifact.digest) != artifact.digest:
            conflicting.add(artifact.batch)
    return conflicting


def _attach_result(item: BoundResult, found: Mapping[str, JobResult]) -> BoundResult:
    """Return the item with its result, which is null if the job has none. Blob results are passed by digest."""
    result = found[item.job]
    filled = msgspec.structs.replace(item, blob=result.result_blob, types=result.types)
    return filled if result.result is None else msgspec.structs.replace(filled, value=result.result)
