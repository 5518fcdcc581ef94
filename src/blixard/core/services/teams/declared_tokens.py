"""Reads and applies the tokens that the configuration declares."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from blixard.config.declared_tokens import DeclaredToken
from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.teams.tokens import TokenService, check_request
from blixard.core.storage.repositories.teams.tokens import StoredToken
from blixard.domain.audit import AuditRecord
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE, new_id
from blixard.domain.rules.namespaces import ALL_NAMESPACES, check_namespace
from blixard.errors import ConfigError, InvalidRequest
from blixard.protocol.namespaces import ADD_NAMESPACE
from blixard.protocol.route import ROLE_SCOPES, AccessRole
from blixard.protocol.tokens import CreateTokenRequest
from blixard.protocol.transport.token_file import read_token_file


def read_declared_tokens(declared: Sequence[DeclaredToken], now: int) -> list[StoredToken]:
    """Return the tokens for ``apply_declared_tokens``. Raises ``ConfigError`` if any entry or file is invalid."""
    tokens: dict[str, StoredToken] = {}
    for each in declared:
        scopes = ROLE_SCOPES[AccessRole(each.role)]
        try:
            if each.namespace != ALL_NAMESPACES:
                check_namespace(each.namespace)
            check_request(each.namespace, CreateTokenRequest(name=each.name, scopes=scopes))
            digest = TokenService.hash_token(read_token_file(Path(each.file)))
        except (ConfigError, InvalidRequest) as error:
            raise ConfigError(f"server.declared_tokens: {each.name!r}: {error.message}", hint=error.hint) from None
        if digest in tokens:
            raise ConfigError(
                f"server.declared_tokens: {tokens[digest].name!r} and {each.name!r} have the same secret",
                hint="run `blixard token generate` once for each",
            )
        tokens[digest] = StoredToken(
            id=new_id("token"),
            namespace=each.namespace,
            name=each.name,
            hash=digest,
            scopes=scopes,
            created_at=now,
            expires_at=None,
        )
    return list(tokens.values())


async def apply_declared_tokens(plane: ControlPlane, tokens: Sequence[StoredToken]) -> None:
    """Create missing namespaces, and make these the only declared tokens."""

    async def audit(action: str, namespace: str, subject: str) -> None:
        entry = AuditRecord(
            at=0,
            namespace=namespace,
            actor="server.declared_tokens",
            token=None,
            role=AccessRole.OWNER.value,
            action=action,
            subject=subject,
            address="",
        )
        await plane.audit.record(entry)

    if named := {token.namespace for token in tokens} - {ALL_NAMESPACES, DEFAULT_NAMESPACE}:
        for name in named.difference(await plane.namespaces.list_names()):
            await audit(ADD_NAMESPACE.name, DEFAULT_NAMESPACE, name)
            await plane.namespaces.add(DEFAULT_NAMESPACE, name)
    await plane.tokens.declare(tokens, audit)
