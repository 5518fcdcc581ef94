"""Persistent sandboxes. Rows are JSON, which ``blixard.sandboxes.fleet.rows`` defines."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator, Sequence

import msgspec

from blixard.core.storage.database import Params, Statement
from blixard.core.storage.repositories.rows import as_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.identifiers.ids import LOCAL_SESSION, SANDBOX_ID_PREFIX
from blixard.domain.state_machine import JobState
from blixard.domain.worker import RunEnd, RunStart


class RunJob(msgspec.Struct, frozen=True):
    namespace: str
    id: str
    state: JobState
    is_cancelled: bool


class SandboxRepository(Repository):
    async def add(self, namespace: str, sandbox_id: str, body: str, max_count: int | None) -> bool:
        """Store a sandbox. Return False if its id or name is taken, or the namespace already has ``max_count``."""
        params: Params = {"namespace": namespace, "id": sandbox_id, "body": body, "max_count": max_count}
        return bool(await self._database.write(self._sql["add_sandbox"], params))

    async def update(
        self,
        namespace: str,
        sandbox_id: str,
        version: int,
        body: str,
        *,
        quota: int | None,
        chunks: list[str] | None,
        then: Sequence[RunStart | RunEnd],
    ) -> bool:
        """Replace a sandbox, keeping only ``chunks``. Return False if it has changed or would exceed ``quota``."""
        key: Params = {"namespace": namespace, "id": sandbox_id, "version": version}
        writes = [(self._sql["update_sandbox"], {**key, "body": body, "quota": quota})]
        if chunks is not None:
            writes.insert(0, (self._sql["release_sandbox_chunks"], {**key, "chunks": encode(chunks)}))
        return bool(
            (await self._database.transaction([*writes, *self._build_writes(sandbox_id, then)]))[len(writes) - 1]
        )

    def _build_writes(
        self, sandbox_id: str, changes: Sequence[RunStart | RunEnd]
    ) -> Iterator[tuple[Statement, Params]]:
        """Yield the writes to jobs that follow a write to the row. They change no job if that one was rejected."""
        for change in changes:
            key: Params = {"id": sandbox_id, "job": change.job}
            if isinstance(change, RunStart):
                if change.session == LOCAL_SESSION:
                    yield self._sql["add_local_session"], {}
                if change.hidden_spec is not None:
                    yield self._sql["add_hidden_class"], {}
                    yield self._sql["add_hidden_spec"], {"spec": change.hidden_spec}
                    yield self._sql["add_hidden_run"], {**key, "now": change.at}
                    yield self._sql["delete_hidden_submission"], {"job": change.job}
            elif change.namespace is None:
                yield self._sql["delete_hidden_run"], key
            else:
                params = {**key, "namespace": change.namespace, "now": change.at, "is_lost": int(change.is_lost)}
                yield self._sql["finish_queued_run"], params

    async def start_runs(self, holder: str, session: str, now: int) -> None:
        await self._database.write(self._sql["start_queued_runs"], {"holder": holder, "session": session, "now": now})

    async def find_job(self, namespace: str, sandbox_id: str) -> RunJob | None:
        for row in await self._database.read(self._sql["find_sandbox_job"], {"namespace": namespace, "id": sandbox_id}):
            return RunJob(as_text(row[0]), as_text(row[1]), JobState(as_text(row[2])), bool(row[3]))
        return None

    async def find_queued_lanes(self, runs: Sequence[tuple[str, int]]) -> dict[int, int]:
        """Map the indexes of the sandboxes that are still at the given version to the lane of their pending job."""
        rows = await self._database.read(self._sql["find_lanes_of_queued_runs"], {"runs": encode(runs)})
        return {as_int(index): as_int(lane) for index, lane in rows}

    async def list_revoked(self, holder: str, session: str) -> dict[str, bool]:
        rows = await self._database.read(self._sql["list_revoked_runs"], {"holder": holder, "session": session})
        return {as_text(job): bool(is_cancelled) for job, is_cancelled in rows}

    async def find(self, namespace: str | None, name: str, *, is_local: bool = False) -> str | None:
        """Return the sandbox with this name, or with this id in any namespace."""
        is_id = name.startswith(SANDBOX_ID_PREFIX)
        statement = self._sql["find_sandbox" if is_id else "find_named_sandbox"]
        params: Params = {"id": name} if is_id else {"namespace": namespace, "name": name}
        rows = await self._database.read(statement.local_read() if is_local else statement, params)
        return as_text(rows[0][0]) if rows else None

    async def list_all(self, namespace: str) -> list[str]:
        return first_column(await self._database.read(self._sql["list_sandboxes"], {"namespace": namespace}))

    async def find_unknown(self, ids: Sequence[str]) -> list[str]:
        return first_column(await self._database.read(self._sql["find_unknown_sandboxes"], {"ids": encode(ids)}))

    async def list_namespaces(self) -> list[str]:
        return first_column(await self._database.read(self._sql["list_sandbox_namespaces"]))

    async def list_held(self, holder: str, others: Sequence[str] = ()) -> list[str]:
        params: Params = {"holder": holder, "ids": encode(others)}
        return first_column(await self._database.read(self._sql["list_held_sandboxes"], params))

    async def count_running(self, namespace: str, besides: str = "") -> int:
        params: Params = {"namespace": namespace, "id": besides}
        return as_int((await self._database.read(self._sql["count_running_sandboxes"], params))[0][0])

    async def delete(self, sandbox_id: str, then: Sequence[RunStart | RunEnd]) -> None:
        await self._database.transaction(
            [(self._sql["delete_sandbox"], {"id": sandbox_id}), *self._build_writes(sandbox_id, then)]
        )

    async def erase_ended(self, step: int) -> int:
        """Remove the names and options of ended sandboxes, ``step`` rows per write, and return their number."""
        erased = 0
        while rows := await self._database.write(self._sql["erase_ended_sandboxes"], {"limit": step}):
            erased += len(rows)
        params: Params = {"prefix": SANDBOX_ID_PREFIX, "after": 0, "limit": step}
        while rows := await self._database.write(self._sql["erase_events_of_ended_sandboxes"], params):
            params = {**params, "after": max(as_int(row[0]) for row in rows)}
        return erased

    async def find_key(self, sandbox_id: str) -> str | None:
        rows = await self._database.read(self._sql["find_sandbox_key"], {"id": sandbox_id})
        return as_text(rows[0][0]) if rows else None

    async def ensure_key(self, sandbox_id: str, sealed: str) -> str | None:
        rows = await self._database.write(self._sql["ensure_sandbox_key"], {"id": sandbox_id, "key": sealed})
        return as_text(rows[0][0]) if rows else None

    async def add_chunk(self, sandbox_id: str, digest: str) -> None:
        await self._database.write(self._sql["add_sandbox_chunk"], {"id": sandbox_id, "digest": digest})

    async def has_chunks(self, namespace: str, sandbox_id: str, chunks: Sequence[str]) -> bool:
        params: Params = {"namespace": namespace, "id": sandbox_id, "chunks": encode(chunks)}
        return (await self._database.read(self._sql["count_sandbox_chunks"], params))[0][0] == len(chunks)

    async def put_worker(self, holder: str, session: str, node: str, offer: str) -> None:
        params: Params = {"holder": holder, "session": session, "node": node, "offer": offer}
        await self._database.write(self._sql["put_sandbox_worker"], params)

    async def list_workers(self, namespace: str, now: int) -> list[str]:
        params: Params = {"namespace": namespace, "now": now}
        return first_column(await self._database.read(self._sql["list_sandbox_workers"], params))

    async def is_revoked(self, session: str, now: int) -> bool:
        return bool(await self._database.read(self._sql["find_revoked_session"], {"session": session, "now": now}))

    async def list_stranded(self, namespace: str) -> dict[str, list[str]]:
        """Return the names of the sandboxes whose latest files are on an offline worker, by that worker's name."""
        return await self._list_by_worker(self._sql["list_stranded_sandboxes"], namespace)

    async def release_stranded(self, now: dt.datetime) -> int:
        """Untie the sandboxes of all namespaces from workers that are offline or lack the files. Return how many."""
        return len(await self._database.write(self._sql["release_sandboxes"], {"now": now.isoformat()}))

    async def list_outdated(self, namespace: str) -> dict[str, list[str]]:
        """Return the names of the sandboxes of which a worker has files that the store lacks, by that worker's name."""
        return await self._list_by_worker(self._sql["list_outdated_sandboxes"], namespace)

    async def _list_by_worker(self, statement: Statement, namespace: str) -> dict[str, list[str]]:
        names: dict[str, list[str]] = {}
        for name, worker in await self._database.read(statement, {"namespace": namespace}):
            names.setdefault(as_text(worker), []).append(as_text(name))
        return names
