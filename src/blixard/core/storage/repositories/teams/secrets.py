"""Encrypted secrets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.outcome import KEY_MISSING_ERROR
from blixard.domain.secret import KeyTarget


class StoredSecret(msgspec.Struct, frozen=True, kw_only=True):
    """An encrypted secret. Times are microseconds since the epoch."""

    name: str
    sealed: str
    key_id: str
    created_at: int
    updated_at: int
    use: KeyTarget | None = None
    """The target of a proxied credential, or None if jobs read the secret directly."""


def _secrets_from_rows(rows: Sequence[Row]) -> list[StoredSecret]:
    return [
        StoredSecret(
            name=as_text(row[0]),
            sealed=as_text(row[1]),
            key_id=as_text(row[2]),
            created_at=as_int(row[3]),
            updated_at=as_int(row[4]),
            use=None if row[5] is None else KeyTarget(host=as_text(row[5]), header=as_text(row[6])),
        )
        for row in rows
    ]


class SecretRepository(Repository):
    async def set(
        self, namespace: str, name: str, sealed: str, key_id: str, use: KeyTarget | None, *, max_count: int, now: int
    ) -> StoredSecret | None:
        """Store or replace a secret. Return None if the namespace already has ``max_count`` other secrets."""
        params: Params = {
            "namespace": namespace,
            "name": name,
            "sealed": sealed,
            "key_id": key_id,
            "host": None if use is None else use.host,
            "header": None if use is None else use.header,
            "most": max_count,
            "now": now,
        }
        rows = await self._database.write(self._sql["set_secret"], params)
        if not rows:
            return None
        created, updated = as_int(rows[0][1]), as_int(rows[0][2])
        return StoredSecret(name=name, sealed=sealed, key_id=key_id, created_at=created, updated_at=updated, use=use)

    async def reseal(self, namespace: str, before: StoredSecret, sealed: str, key_id: str) -> bool:
        """Replace a secret's ciphertext. Return False if the secret was changed in the meantime."""
        params: Params = {
            "namespace": namespace,
            "name": before.name,
            "before": before.sealed,
            "sealed": sealed,
            "key_id": key_id,
        }
        return bool(await self._database.write(self._sql["reseal_secret"], params))

    async def signing_keys(self) -> list[tuple[str, str]]:
        """Return the purpose and ciphertext of each webhook's, trigger's and sandbox's key."""
        return [(as_text(row[0]), as_text(row[1])) for row in await self._database.read(self._sql["list_signing_keys"])]

    async def reseal_signing_key(self, purpose: str, before: str, sealed: str) -> bool:
        """Replace a signing key's ciphertext. Return False if the key was changed in the meantime."""
        params: Params = {"purpose": purpose, "before": before, "sealed": sealed}
        statements = ("reseal_webhook_key", "reseal_trigger_key", "reseal_sandbox_key")
        return any(await self._database.transaction([(self._sql[name], params) for name in statements]))

    async def count_sealed(self) -> dict[str, int]:
        """Return the number of encrypted values by the id of their key."""
        return {as_text(row[0]): as_int(row[1]) for row in await self._database.read(self._sql["count_sealed_values"])}

    async def wake_jobs(self, now: int, until: int, step: int) -> None:
        """Make the jobs due that wait for a key until ``until`` at the latest, ``step`` of them per write."""
        params: Params = {"type": KEY_MISSING_ERROR, "now": now}
        rows = await self._database.read(self._sql["list_jobs_awaiting_key"], {**params, "until": until})
        for start in range(0, len(rows), step):
            seqs = encode([row[0] for row in rows[start : start + step]])
            await self._database.write(self._sql["wake_jobs_awaiting_key"], {**params, "seqs": seqs})

    async def namespaces(self) -> list[str]:
        """Return the namespaces that have secrets."""
        return first_column(await self._database.read(self._sql["list_namespaces_with_secrets"]))

    async def list_all(self, namespace: str) -> list[StoredSecret]:
        return _secrets_from_rows(await self._database.read(self._sql["list_secrets"], {"namespace": namespace}))

    async def find(self, namespace: str, names: Iterable[str]) -> list[StoredSecret]:
        params: Params = {"namespace": namespace, "names": encode(sorted(set(names)))}
        return _secrets_from_rows(await self._database.read(self._sql["find_secrets"], params))

    async def remove(self, namespace: str, name: str) -> bool:
        return bool(await self._database.write(self._sql["remove_secret"], {"namespace": namespace, "name": name}))
