"""Messages and routes for the audit log."""

from __future__ import annotations

import datetime as dt
from typing import Annotated

import msgspec

from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, Position, Route

MAX_LISTED = 1_000


class AuditEntry(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """An audited request. ``action`` is the route name, and ``subject`` names the affected object, never its value.

    The entry is written before the request is executed. ``outcome`` is ``ok`` or an error code. For readers that follow
    the log, a failure also gets a separate entry, whose ``failed`` is the number of the original one.
    """

    number: int
    at: dt.datetime
    actor: str
    """The token's name. Empty for the server's own user or an unknown caller."""
    token: str | None
    role: str
    namespace: str
    action: str
    subject: str
    address: str
    """The client's address. Empty for a local process."""
    outcome: str
    failed: int | None = None


class AuditQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """With ``after``, list the following entries, oldest first.

    Otherwise list the latest entries, newest first, optionally only those numbered below ``before``.
    """

    after: Position | None = None
    before: Position | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_LISTED)] = 100


AUDIT = Route(
    name="audit",
    summary="Read the audit log; owners can use the namespace `*` to read all entries",
    method="GET",
    path="/audit",
    request=NOTHING,
    reply=list[AuditEntry],
    served_by="audit.entries",
    scopes=ADMIN_SCOPE,
    query=AuditQuery,
    is_listing=True,
    spans_namespaces=True,
)
