"""Messages and routes for secrets.

A secret's value can be read only by a worker that holds the lease of a job to which the secret is granted.
"""

from __future__ import annotations

import datetime as dt

import msgspec

from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, OWNER_SCOPE, Route

DEFAULT_HEADER = "Authorization: Bearer {}"


class SetSecretRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Store a secret.

    With ``host``, it is a proxied credential: the worker sends it to that host in ``header``, and jobs never see it.
    An existing credential keeps its host and header unless they are given. The default header is
    ``Authorization: Bearer {}``.
    """

    value: str
    host: str | None = None
    header: str | None = None

    def __repr__(self) -> str:
        return "SetSecretRequest(value=***)"


class SecretView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A secret's metadata. ``key`` is the id of its encryption key.

    ``host`` is the target of a proxied credential, or null for a secret that jobs can read.
    """

    name: str
    key: str
    host: str | None = None
    created_at: dt.datetime
    updated_at: dt.datetime


class RekeyReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``resealed`` counts the secrets that were re-encrypted with ``key``. The others already used it."""

    key: str
    resealed: int


SET_SECRET = Route(
    name="set_secret",
    summary="Create or replace a secret",
    method="PUT",
    path="/secrets/{secret}",
    request=SetSecretRequest,
    reply=SecretView,
    served_by="secrets.set",
    scopes=ADMIN_SCOPE,
    example={"value": "s3cr3t"},
)
SECRETS = Route(
    name="secrets",
    summary="List secrets, without their values",
    method="GET",
    path="/secrets",
    request=NOTHING,
    reply=list[SecretView],
    served_by="secrets.secrets",
    scopes=ADMIN_SCOPE,
)
REMOVE_SECRET = Route(
    name="remove_secret",
    summary="Delete a secret",
    method="DELETE",
    path="/secrets/{secret}",
    request=NOTHING,
    reply=NOTHING,
    served_by="secrets.remove",
    scopes=ADMIN_SCOPE,
    status=204,
)
REKEY_SECRETS = Route(
    name="rekey_secrets",
    summary="Re-encrypt all secrets with the current key",
    method="POST",
    path="/rekey-secrets",
    request=NOTHING,
    reply=RekeyReply,
    served_by="secrets.rekey",
    scopes=OWNER_SCOPE,
)
