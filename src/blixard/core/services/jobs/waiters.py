"""Track running jobs that wait for other jobs through this process, to detect deadlocks over worker slots."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from blixard.domain.rules.batch import is_batch_id


class Waiters:
    """In-memory registry of waiting jobs. An entry lives as long as its request."""

    def __init__(self) -> None:
        self._waits: dict[object, tuple[str, str, Sequence[str]]] = {}

    @contextlib.contextmanager
    def track(self, namespace: str, waiter: str | None, ids: Sequence[str]) -> Iterator[None]:
        """Record that job ``waiter`` waits for these jobs or batches during the block. Do nothing if it is None."""
        if waiter is None:
            yield
            return
        request = object()
        self._waits[request] = (namespace, waiter, ids)
        try:
            yield
        finally:
            del self._waits[request]

    def waiting_jobs(self, namespace: str) -> dict[str, str]:
        """Map each waiting job to one of the jobs that it waits for."""
        return {
            waiter: ids[0]
            for job_namespace, waiter, ids in self._waits.values()
            if job_namespace == namespace and ids and not is_batch_id(ids[0])
        }

    def list_awaited(self, namespace: str) -> list[str]:
        """Return the ids of the jobs and batches that running jobs wait for."""
        return [
            job_id for job_namespace, _, ids in self._waits.values() if job_namespace == namespace for job_id in ids
        ]
