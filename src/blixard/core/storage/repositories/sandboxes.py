"""Persistent sandboxes. Rows are JSON, which ``blixard.sandboxes.fleet.rows`` defines."""

from __future__ import annotations

from collections.abc import Sequence

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX


class SandboxRepository(Repository):
    async def add(self, namespace: str, sandbox_id: str, body: str, max_count: int | None) -> bool:
        """Store a sandbox. Return False if its id or name is taken, or the namespace already has ``max_count``."""
        params: Params = {"namespace": namespace, "id": sandbox_id, "body": body, "max_count": max_count}
        return bool(await self._database.write(self._sql["add_sandbox"], params))

    async def update(
        self, namespace: str, sandbox_id: str, version: int, body: str, *, quota: int | None, chunks: list[str] | None
    ) -> bool:
        """Replace a sandbox, keeping only ``chunks``. Return False if it has changed or would exceed ``quota``."""
        key: Params = {"namespace": namespace, "id": sandbox_id, "version": version}
        writes = [(self._sql["update_sandbox"], {**key, "body": body, "quota": quota})]
        if chunks is not None:
            writes.insert(0, (self._sql["release_sandbox_chunks"], {**key, "chunks": encode(chunks)}))
        return bool((await self._database.transaction(writes))[-1])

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

    async def delete(self, sandbox_id: str) -> None:
        await self._database.write(self._sql["delete_sandbox"], {"id": sandbox_id})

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

    async def list_workers(self, namespace: str) -> list[str]:
        return first_column(await self._database.read(self._sql["list_sandbox_workers"], {"namespace": namespace}))
