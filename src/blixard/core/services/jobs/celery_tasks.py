"""Find the Celery tasks that were revoked or belong to a chord, without importing Celery.

This reads the stored formats of ``celery/messages.py`` and ``celery/revocations.py``. Any submitter can write them, so
a job that does not decode is ignored.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import TypeVar

import msgspec

from blixard.core.services.core import Core
from blixard.core.storage.repositories.bulk import Caller
from blixard.core.storage.repositories.listings import Index, Selection
from blixard.core.storage.slices import split
from blixard.domain.rules.limits import MAX_BATCH_JOBS
from blixard.errors import BlobNotFound, StoreUnavailable
from blixard.protocol.bulk import REVOKED_ERROR

RUN_TASK = "blixard.celery.worker.process:run_task"
REVOKE = "blixard.celery.worker.process:revoke"
REVOCATION_MICROSECONDS = 3 * 3600 * 10**6
"""How long a revocation applies to tasks that are sent after it. This is Celery's default."""
MESSAGES_PER_READ = 100
MAX_CHORD_BLOBS = 10
"""How many large messages one search for a chord downloads."""
T = TypeVar("T")
_Key = tuple[str | None, str]
"""What a revocation matches: a stamp's name and value, or None and a task's ID."""


class _Revocation(msgspec.Struct):
    ids: list[str] = []
    stamps: dict[str, object] = {}


class _Headers(msgspec.Struct):
    id: object
    group: object = None
    stamps: dict[str, object] | None = None


class _Message(msgspec.Struct):
    headers: _Headers
    body: bytes


class _Signature(msgspec.Struct):
    options: dict[str, object] = {}


class _Canvas(msgspec.Struct):
    chord: object = None
    chain: list[_Signature] | None = None


class CeleryTasks:
    def __init__(self, core: Core) -> None:
        self._clock = core.clock
        self._bulk = core.repositories.bulk
        self._jobs = core.repositories.jobs
        self._listings = core.repositories.listings
        self._blobs = core.blobs

    async def find_revoked(self, namespace: str, ids: Sequence[str]) -> set[str]:
        """Return those of the failed or cancelled jobs whose tasks were revoked."""
        tasks = await self._bulk.find_callers(namespace, ids, RUN_TASK)
        if not tasks:
            return set()
        revoked = set(await self._jobs.filter_states(namespace, [task.id for task in tasks], REVOKED_ERROR))
        # A job does not record who cancelled it, and a task that is revoked while it runs may fail by itself.
        others = [task for task in tasks if task.id not in revoked]
        for app in {task.app for task in others}:
            starts = {task.id: _get_earliest_revocation(task) for task in others if task.app == app}
            revoked |= await self._match_revocations(namespace, f"{app}:revoke", starts)
        return revoked

    async def has_chord(self, namespace: str, ids: Sequence[str], *, if_reopened: bool = False) -> bool:
        """Return whether one of the jobs is a chord's task. With ``if_reopened``, only retried jobs count."""
        wanted = await self._find_tasks(namespace, ids, if_reopened=if_reopened)
        with contextlib.suppress(StoreUnavailable):  # A warning must not depend on the blob store.
            messages = self._decode(namespace, wanted, _Message, MAX_CHORD_BLOBS)
            return any([_is_in_chord(message) async for _, message in messages])
        return False

    async def has_delayed(self, namespace: str, ids: Sequence[str], *, if_reopened: bool = False) -> bool:
        """Return whether one of the jobs is a task that is not due. With ``if_reopened``, only retried jobs count."""
        wanted = await self._find_tasks(namespace, ids, if_reopened=if_reopened)
        jobs = await self._jobs.find_many(namespace, wanted) if wanted else []
        return any(job.metadata.run_at > self._clock.now() for job in jobs)

    async def _find_tasks(self, namespace: str, ids: Sequence[str], *, if_reopened: bool) -> list[str]:
        tasks = await self._bulk.find_callers(namespace, ids, RUN_TASK)
        return [task.id for task in tasks if task.reopened_at is not None or not if_reopened]

    async def _match_revocations(self, namespace: str, tag: str, starts: Mapping[str, int]) -> set[str]:
        """Return the jobs that a revocation names. ``starts`` has the time from which revocations apply to each."""
        selection = Selection(namespace=namespace, tag=tag, since=min(starts.values()))
        selection = msgspec.structs.replace(selection, specs=await self._listings.find_specs(selection))
        page, _ = await self._listings.scan(selection, Index.SPEC, MAX_BATCH_JOBS)
        unmatched = await self._index_tasks(namespace, list(starts)) if page else {}
        revoked: set[str] = set()
        while page and unmatched:
            times = {job.id: job.at for job in page}
            async for source, revocation in self._decode(namespace, list(times), _Revocation):
                for key in _list_keys(revocation.ids, revocation.stamps):
                    revoked.update(job_id for job_id in unmatched.pop(key, ()) if times[source] >= starts[job_id])
            page, _ = await self._listings.scan(selection, Index.SPEC, MAX_BATCH_JOBS, page[-1].cursor)
        return revoked

    async def _index_tasks(self, namespace: str, ids: Sequence[str]) -> dict[_Key, list[str]]:
        jobs: dict[_Key, list[str]] = {}
        async for job_id, message in self._decode(namespace, ids, _Message):
            for key in _list_keys([message.headers.id], message.headers.stamps or {}):
                jobs.setdefault(key, []).append(job_id)
        return jobs

    async def _decode(
        self, namespace: str, ids: Sequence[str], expected: type[T], max_blobs: int | None = None
    ) -> AsyncIterator[tuple[str, T]]:
        """Yield the id and the only argument of each job."""
        blobs = 0
        for part in split(ids, MESSAGES_PER_READ):
            for job_id, arguments, blob in await self._bulk.find_arguments(namespace, part):
                if blob is not None and blobs == max_blobs:
                    continue
                blobs += blob is not None
                try:
                    data = arguments if blob is None else await self._blobs.get(blob)
                    (text,), _ = msgspec.json.decode(data, type=tuple[tuple[str], object])
                    value = msgspec.json.decode(text, type=expected)
                except BlobNotFound, msgspec.DecodeError, UnicodeError, RecursionError:
                    continue
                yield job_id, value


def _get_earliest_revocation(task: Caller) -> int:
    """Return the time from which a revocation counts. A retry by hand overrules the earlier ones."""
    return task.created_at - REVOCATION_MICROSECONDS if task.reopened_at is None else task.reopened_at


def _list_keys(ids: Sequence[object], stamps: Mapping[str, object]) -> Iterator[_Key]:
    yield from ((None, str(task_id)) for task_id in ids)
    for name, values in stamps.items():
        yield from ((name, repr(value)) for value in (values if isinstance(values, list) else [values]))


def _is_in_chord(message: _Message) -> bool:
    try:
        _, _, canvas = msgspec.json.decode(message.body, type=tuple[msgspec.Raw, msgspec.Raw, _Canvas])
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return message.headers.group is not None  # The headers of a pickled message do not tell a chord from a group.
    return bool(canvas.chord) or any(link.options.get("chord") for link in canvas.chain or ())
