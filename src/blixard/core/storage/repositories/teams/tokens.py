"""Tokens, stored as hashes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, cast

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.repositories.rows import as_int, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.rules.limits import MAX_LOGINS, MAX_TOKENS
from blixard.protocol.route import Scope
from blixard.protocol.tokens import MAX_LISTED, Creation, E2bUse

_scopes_decoder = msgspec.json.Decoder(tuple[Scope, ...])
_TokenRow = tuple[str, str, str, str, str, int, int | None, int | None, int | None, str | None, int | None, str]


class StoredToken(msgspec.Struct, frozen=True, kw_only=True):
    """A stored token. Times are microseconds since the epoch."""

    id: str
    namespace: str
    name: str
    hash: str
    scopes: tuple[Scope, ...]
    created_at: int
    expires_at: int | None
    revoked_at: int | None = None
    last_used_at: int | None = None
    login_of: str | None = None
    """For a login token, the user or token whose permissions it carries."""
    actor: int | None = None
    """The actor id recorded in jobs submitted with this token: its own, or for a login token its owner's."""
    made_by: int | None = None
    """The actor that created the token. Stored, but not read back."""
    e2b: E2bUse = E2bUse.NO


class WorkerToken(NamedTuple):
    """A token with an expiry. ``worker`` is the name of one of the ``workers`` that use it."""

    name: str
    created_at: int
    expires_at: int
    worker: str
    workers: int


def _token_from_row(row: Row) -> StoredToken:
    columns = cast("_TokenRow", row)  # Every request reads a token, and a cast for each column would take 24 calls.
    return StoredToken(
        id=columns[0],
        namespace=columns[1],
        name=columns[2],
        hash=columns[3],
        scopes=_scopes_decoder.decode(columns[4]),
        created_at=columns[5],
        expires_at=columns[6],
        revoked_at=columns[7],
        last_used_at=columns[8],
        login_of=columns[9],
        actor=columns[10],
        e2b=E2bUse(columns[11]),
    )


def _tokens_from_rows(rows: Sequence[Row]) -> list[StoredToken]:
    return [_token_from_row(row) for row in rows]


def _to_params(token: StoredToken) -> Params:
    return {
        "id": token.id,
        "namespace": token.namespace,
        "name": token.name,
        "hash": token.hash,
        "scopes": encode(token.scopes),
        "now": token.created_at,
        "expires_at": token.expires_at,
        "login_of": token.login_of,
        "made_by": token.made_by,
        "e2b": token.e2b.value,
        "most": MAX_TOKENS,
    }


class TokenRepository(Repository):
    async def add(self, token: StoredToken) -> bool:
        """Store a token and prune old expired or revoked ones. Return False if ``MAX_TOKENS`` are already valid."""
        old: Params = {"namespace": token.namespace, "now": token.created_at, "listed": MAX_LISTED}
        add = (self._sql["add_token"], _to_params(token))
        return bool((await self._database.transaction([(self._sql["delete_ended_tokens"], old), add]))[1])

    async def delete_old(self, before: int, limit: int) -> int:
        """Delete up to ``limit`` tokens that expired or were revoked before a time, and return how many."""
        return len(await self._database.write(self._sql["delete_old_tokens"], {"before": before, "limit": limit}))

    async def list_retired_actors(self) -> set[int]:
        """Return the actors that only jobs may still refer to."""
        return {as_int(row[0]) for row in await self._database.read(self._sql["list_retired_actors"])}

    async def list_actors_of_jobs(self, after: int, limit: int) -> tuple[set[int], int | None]:
        """Return the actors of the next ``limit`` jobs, and the next cursor or None when done."""
        rows = await self._database.read(self._sql["list_actors_of_jobs"], {"after": after, "limit": limit})
        actors = {as_int(row[0]) for row in rows if row[0] is not None}
        return actors, max((as_int(row[1]) for row in rows), default=None)

    async def delete_actors(self, ids: Sequence[int]) -> None:
        await self._database.write(self._sql["delete_actors"], {"ids": encode(ids)})

    async def declare(self, tokens: Sequence[StoredToken], now: int) -> None:
        """Atomically store the declared tokens, and revoke those that are no longer declared."""
        listed: Params = {"tokens": encode(tokens)}
        await self._database.transaction(
            [
                (self._sql["end_undeclared_logins"], listed),
                (self._sql["rotate_declared_tokens"], listed),
                (self._sql["withdraw_tokens"], {**listed, "now": now}),
                (self._sql["declare_tokens"], listed),
            ]
        )

    async def list_declared(self) -> list[StoredToken]:
        return _tokens_from_rows(await self._database.read(self._sql["list_declared_tokens"]))

    async def add_login(self, token: StoredToken) -> None:
        """Store a login token and prune the same user's old ones."""
        old: Params = {"login_of": token.login_of, "now": token.created_at, "most": MAX_LOGINS - 1}
        await self._database.transaction(
            [(self._sql["delete_old_logins"], old), (self._sql["add_token"], _to_params(token))]
        )

    async def end_login(self, token_id: str) -> None:
        await self._database.write(self._sql["end_login"], {"id": token_id})

    async def find(self, token_id: str) -> StoredToken | None:
        return await self._find(self._sql["find_token"], {"id": token_id})

    async def find_by_hash(self, digest: str) -> StoredToken | None:
        """Return a token, preferring the local replica. A revocation takes effect here once it is replicated."""
        return await self._find(self._sql["find_token_by_hash"], {"hash": digest})

    async def _find(self, statement: Statement, params: Params) -> StoredToken | None:
        rows = await self._database.read(statement.local_read(), params) or await self._database.read(statement, params)
        return _token_from_row(rows[0]) if rows else None

    async def list_all(self, namespace: str) -> list[StoredToken]:
        params: Params = {"namespace": namespace, "limit": MAX_LISTED}
        return _tokens_from_rows(await self._database.read(self._sql["list_tokens"], params))

    async def list_by_creator(self, actor: int, now: int) -> list[StoredToken]:
        """Return the valid tokens that an actor created, directly or through other tokens, in all namespaces."""
        params: Params = {"actor": actor, "now": now, "limit": MAX_LISTED}
        return _tokens_from_rows(await self._database.read(self._sql["list_tokens_made_by"], params))

    async def list_creations(self, token_id: str, namespace: str | None, now: int) -> list[Creation]:
        """Return the active things that a token created."""
        params: Params = {"id": token_id, "namespace": namespace, "now": now, "limit": MAX_LISTED}
        rows = await self._database.read(self._sql["list_token_creations"], params)
        return [
            Creation(
                kind=as_text(kind),
                namespace=as_text(home),
                id=as_text(key),
                name=as_text(name),
                count=as_int(count),
                unfinished_jobs=as_int(jobs),
            )
            for kind, home, key, name, count, jobs in rows
        ]

    async def list_expiring_of_workers(self, namespace: str) -> list[WorkerToken]:
        """Return the tokens with an expiry that the namespace's connected workers use, the first to expire first."""
        rows = await self._database.read(self._sql["list_expiring_worker_tokens"], {"namespace": namespace})
        return [
            WorkerToken(as_text(name), as_int(created_at), as_int(expires_at), as_text(worker), as_int(workers))
            for name, created_at, expires_at, worker, workers in rows
        ]

    async def revoke(self, namespace: str, token_id: str, now: int) -> StoredToken | None:
        params: Params = {"namespace": namespace, "id": token_id, "now": now}
        tokens = _tokens_from_rows(await self._database.write(self._sql["revoke_token"], params))
        return tokens[0] if tokens else None

    async def record_use(self, token_id: str, now: int) -> None:
        await self._database.write(self._sql["use_token"], {"id": token_id, "now": now})

    async def record_e2b_use(self, token_id: str) -> None:
        await self._database.write(self._sql["use_token_for_e2b"], {"id": token_id})

    async def is_empty(self) -> bool:
        return not await self._database.read(self._sql["find_any_token"])

    async def has_valid_token(self, now: int) -> bool:
        return bool((await self._database.read(self._sql["has_token"], {"now": now}))[0][0])
