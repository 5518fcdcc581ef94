"""Artifacts: the names and digests of the files that attempts produce."""

from __future__ import annotations

from collections.abc import Sequence

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.artifact import Artifact
from blixard.domain.job_io.checkpoint import EncodedMetadata
from blixard.domain.lease import AttemptRef
from blixard.domain.rules.limits import MAX_ARTIFACTS, MAX_ARTIFACTS_BYTES


class ArtifactRepository(Repository):
    async def add(
        self, session: str, ref: AttemptRef, files: Sequence[Artifact], *, are_work_files: bool = False
    ) -> bool:
        """Add to an attempt's artifacts. Return False if the lease is lost or a total exceeds its limit. Idempotent."""
        params: Params = {
            "session": session,
            "namespace": ref.namespace,
            "id": ref.job_id,
            "attempt": ref.attempt,
            "files": encode([[file.name, file.size, file.digest, file.content_type] for file in files]),
            "is_work_file": int(are_work_files),
            "spare_files": MAX_ARTIFACTS - len(files),
            "spare_bytes": MAX_ARTIFACTS_BYTES - sum(file.size for file in files),
        }
        return len(await self._database.write(self._sql["add_artifacts"], params)) == len(files)

    async def save_checkpoint(
        self, session: str, ref: AttemptRef, files: Sequence[Artifact], metadata: EncodedMetadata | None, now: int
    ) -> bool:
        """Replace a job's checkpoint. Return False if the session does not hold the lease. Idempotent."""
        params: Params = {
            "session": session,
            "namespace": ref.namespace,
            "id": ref.job_id,
            "attempt": ref.attempt,
            "files": encode(files),
            "metadata": None if metadata is None else metadata.text,
            "stream_length": 0 if metadata is None else metadata.stream_length,
            "now": now,
        }
        return bool(await self._database.write(self._sql["save_checkpoint"], params))

    async def measure_checkpoint(self, namespace: str, job_id: str) -> tuple[int | None, int, int] | None:
        """Return the time, the bytes and the number of files of a job's checkpoint, if it has one."""
        rows = await self._database.read(self._sql["measure_checkpoint"], {"namespace": namespace, "id": job_id})
        if not rows:
            return None
        saved_at, size, files = rows[0]
        return None if saved_at is None else as_int(saved_at), as_int(size), as_int(files)

    async def remove_stale(self, namespace: str, job_id: str) -> None:
        await self._database.write(self._sql["remove_old_artifacts"], {"namespace": namespace, "id": job_id})

    async def list_for_job(self, namespace: str, job_id: str) -> tuple[int, list[Artifact]]:
        """Return the number of the last finished attempt (0 if it has no artifacts) and its artifacts.

        They are sorted by name, but those of the output directory come first.
        """
        rows = await self._database.read(self._sql["list_artifacts"], {"namespace": namespace, "id": job_id})
        files = [
            Artifact(name=as_text(row[1]), size=as_int(row[2]), digest=as_text(row[3]), content_type=as_text(row[4]))
            for row in sorted(rows, key=lambda row: as_int(row[5]))
        ]
        return (as_int(rows[0][0]) if rows else 0), files

    async def list_for_jobs(self, namespace: str, ids: Sequence[str], limit: int) -> list[tuple[int, str, str]]:
        """Return the output files of completed jobs, each as its job's index in ``ids``, its name and its digest."""
        params: Params = {"namespace": namespace, "ids": encode(ids), "limit": limit}
        rows = await self._database.read(self._sql["list_artifacts_of_jobs"], params)
        return [(as_int(row[0]), as_text(row[1]), as_text(row[2])) for row in rows]
