"""The secrets API, ``client.secrets``. No method returns a secret's value."""

from __future__ import annotations

from blixard.client.calls import BlockingGroup, Calls, blocking
from blixard.domain.secret import check_secret_name
from blixard.protocol import routes
from blixard.protocol.secrets import RekeyReply, SecretView, SetSecretRequest


class SecretCalls(Calls):
    async def set(self, name: str, value: str, *, host: str | None = None, header: str | None = None) -> SecretView:
        """Create or replace a secret. Raises ``InvalidRequest``, ``LimitExceeded`` or ``ConfigError``.

        With ``host``, the secret is a proxied credential that jobs never see: their requests to ``http://NAME.key/``
        are forwarded to that host with ``header`` added, by default ``Authorization: Bearer {}``. An existing
        credential keeps its host and header unless they are given.
        """
        check_secret_name(name)
        request = SetSecretRequest(value=value, host=host, header=header)
        return await self._link.call(routes.SET_SECRET, request, secret=name)

    async def list(self) -> list[SecretView]:
        return await self._link.call(routes.SECRETS)

    async def remove(self, name: str) -> None:
        """Delete a secret. Raises ``SecretNotFound``."""
        # Not idempotent: a retry after a lost response would find the secret already deleted.
        await self._link.call(routes.REMOVE_SECRET, repeat=False, secret=check_secret_name(name))

    async def rekey(self) -> RekeyReply:
        """Re-encrypt all secrets with the current key."""
        return await self._link.call(routes.REKEY_SECRETS)


class BlockingSecrets(BlockingGroup):
    set = blocking(SecretCalls.set)
    list = blocking(SecretCalls.list)
    remove = blocking(SecretCalls.remove)
    rekey = blocking(SecretCalls.rekey)
