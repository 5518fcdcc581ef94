"""Secrets, encrypted at rest and decrypted only for a worker that holds the lease of a job allowed to use them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from blixard.core.services.views import to_datetime
from blixard.core.storage.repositories.teams.secrets import SecretRepository, StoredSecret
from blixard.core.storage.sealing import KeySource
from blixard.domain.clock import Clock
from blixard.domain.lease import GrantedKey, GrantedSecrets
from blixard.domain.network.host import credential_names
from blixard.domain.rules.limits import MAX_SECRETS
from blixard.domain.secret import KeyTarget, check_key, check_secret_name, check_secret_value
from blixard.errors import ConfigError, InvalidRequest, LimitExceeded, SecretNotFound
from blixard.protocol.secrets import DEFAULT_HEADER, RekeyReply, SecretView, SetSecretRequest


class SecretService:
    def __init__(self, secrets: SecretRepository, keys: KeySource, clock: Clock) -> None:
        self._secrets = secrets
        self._keys = keys
        self._clock = clock

    async def set(self, namespace: str, name: str, request: SetSecretRequest) -> SecretView:
        """Encrypt and durably store a secret, replacing any previous value. Running attempts keep the old value.

        A proxied credential stays one, with its host and header unless the request has others.

        Raises ``InvalidRequest``, ``LimitExceeded``, or ``ConfigError`` for a new secret if this process lacks the key
        that encrypts the existing ones.
        """
        check_secret_name(name)
        data = check_secret_value(name, request.value)
        others = await self._secrets.list_all(namespace)
        target = _choose_target(name, request, next((other.use for other in others if other.name == name), None))
        if all(other.name != name for other in others):  # an existing secret can be replaced even if its key was lost
            await self._require_keys(other.key_id for other in others)
        ring = await asyncio.to_thread(self._keys.ring)
        sealed = await asyncio.to_thread(ring.seal, data, _encryption_context(namespace, name))
        stored = await self._secrets.set(
            namespace, name, sealed, ring.current, target, max_count=MAX_SECRETS, now=self._clock.now()
        )
        if stored is None:
            raise LimitExceeded(f"the limit of {MAX_SECRETS} secrets has been reached (MAX_SECRETS)", field="name")
        return _secret_view(stored)

    async def secrets(self, namespace: str) -> list[SecretView]:
        """Return all secrets by name, without their values."""
        return [_secret_view(stored) for stored in await self._secrets.list_all(namespace)]

    async def remove(self, namespace: str, name: str) -> None:
        """Remove a secret. Jobs that need it will fail with an error that names it. Raises ``SecretNotFound``."""
        if not await self._secrets.remove(namespace, name):
            raise SecretNotFound(name)

    async def rekey(self, namespace: str) -> RekeyReply:
        """Re-encrypt all secrets with the current key, including those of webhooks and triggers.

        Safe to repeat after an interruption. Raises ``ConfigError``.
        """
        del namespace
        await self._require_keys(await self._secrets.count_sealed())
        # Success tells the operator that every key but the first can be deleted from the file.
        await asyncio.to_thread(self._keys.check_unchanged)
        ring = await asyncio.to_thread(self._keys.ring)
        resealed = 0
        for owner in await self._secrets.namespaces():  # every namespace, so that the old key can be retired
            for stored in await self._secrets.list_all(owner):
                if stored.key_id != ring.current:
                    purpose = _encryption_context(owner, stored.name)
                    sealed = ring.seal(ring.open(stored.sealed, purpose), purpose)
                    resealed += await self._secrets.reseal(owner, stored, sealed, ring.current)
        for purpose, old_ciphertext in await self._secrets.signing_keys():
            if not old_ciphertext.startswith(f"{ring.current}."):
                sealed = ring.seal(ring.open(old_ciphertext, purpose), purpose)
                resealed += await self._secrets.reseal_signing_key(purpose, old_ciphertext, sealed)
        return RekeyReply(key=ring.current, resealed=resealed)

    async def _require_keys(self, ids: Iterable[str]) -> None:
        for name in frozenset(ids):
            await asyncio.to_thread(self._keys.ring_for, name)

    async def find_locked(self, namespace: str, names: Iterable[str]) -> str | None:
        """Return the first of the secrets whose key this process lacks."""
        for stored in await self._secrets.find(namespace, names):
            try:
                await self._require_keys([stored.key_id])
            except ConfigError:
                return stored.name
        return None

    def sign(self, namespace: str, text: str) -> str:
        """Return a signature that changes with the secrets' key."""
        return self._keys.ring().sign(f"{namespace}\0{text}")

    async def check_exist(self, namespace: str, names: Sequence[str], hosts: Sequence[str] = ()) -> None:
        """Raise ``InvalidRequest`` unless the secrets ``names`` and the proxied credentials in ``hosts`` exist.

        A proxied credential cannot be requested as a readable secret, or the reverse.
        """
        keys = credential_names(hosts)
        if not names and not keys:
            return
        known = {stored.name: stored.use for stored in await self._secrets.find(namespace, (*names, *keys))}
        for name in names:
            if name not in known:
                raise InvalidRequest(
                    f"secret {name!r} not found", field="secrets", hint=f"create it with `blixard secret set {name}`"
                )
            if known[name] is not None:
                raise InvalidRequest(
                    f"{name} is a proxied credential, which jobs cannot read",
                    field="secrets",
                    hint=f"pass it with --key {name}",
                )
        for key in keys:
            if known.get(key) is None:
                message = (
                    f"{key} is a readable secret, not a proxied credential"
                    if key in known
                    else f"proxied credential {key!r} not found"
                )
                raise InvalidRequest(
                    message,
                    field="grants.hosts",
                    hint=f"create one with `blixard secret set {key} --for HOST`",
                )

    async def grant(self, namespace: str, names: Iterable[str]) -> GrantedSecrets:
        """Decrypt the secrets and proxied credentials for newly claimed jobs. Failures are returned in ``problems``."""
        values, problems, keys = {}, {}, {}
        for stored in await self._secrets.find(namespace, names):
            try:
                ring = await asyncio.to_thread(self._keys.ring_for, stored.sealed)
                value = ring.open(stored.sealed, _encryption_context(namespace, stored.name)).decode()
            except ConfigError as error:
                problems[stored.name] = error.message
                continue
            if stored.use is None:
                values[stored.name] = value
            else:
                keys[stored.name] = GrantedKey(use=stored.use, secret=value)
        return GrantedSecrets(values=values, problems=problems, keys=keys)


def _choose_target(name: str, request: SetSecretRequest, old: KeyTarget | None) -> KeyTarget | None:
    host, header = (None, DEFAULT_HEADER) if old is None else (old.host, old.header)
    host = host if request.host is None else request.host
    header = header if request.header is None else request.header
    return None if host is None else check_key(name, request.value, host, header)


def _encryption_context(namespace: str, name: str) -> str:
    return f"secret:{namespace}:{name}"


def _secret_view(stored: StoredSecret) -> SecretView:
    return SecretView(
        name=stored.name,
        key=stored.key_id,
        created_at=to_datetime(stored.created_at),
        updated_at=to_datetime(stored.updated_at),
        host=None if stored.use is None else stored.use.host,
    )
