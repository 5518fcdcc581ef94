"""The ``Route`` type and protocol constants. Routes are defined next to their messages and listed in ``routes``."""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import Annotated, Generic, Protocol, TypeVar
from urllib.parse import quote

import msgspec

from blixard.domain.rules.namespaces import ALL_NAMESPACES
from blixard.errors import InvalidRequest

PREFIX = "/api/v1"
PROTOCOL_HEADER = "Blixard-Protocol"
"""Header on every response. A response without it did not come from a Blixard server."""
PROTOCOL_VERSION = "1"
SOCKET_NAME = "server.sock"
"""Name of the server's Unix socket in its data directory."""
SOCKET_HOST = "blixard"
"""The host name in the requests of a worker that was given the Unix socket instead of a URL."""
STALENESS_HEADER = "Blixard-Behind"
"""Response header with the maximum staleness, in seconds, of a listing served from a cluster node's local replica."""
NOTICE_HEADER = "Blixard-Notice"
"""In a long poll for jobs, lets the server end the wait early because its workers cannot create sandboxes. In the
response, holds the percent-encoded cause and fix."""
NAMESPACE_HEADER = "Blixard-Namespace"
"""Request header that selects the namespace. The default is the token's namespace."""
STORE_HEADER = "Blixard-Store"
"""In a response, the ID of the server's store. In a request, the only store that may serve it."""
ORIGIN_HEADER = "Blixard-Origin"
"""In a response, the origin that the store shares with its copies. In a request, the only origin that may serve it."""
STORES_SEEN_HEADER = "Blixard-Stores-Seen"
"""Request header with which a worker reports that two stores answer in turn at its server's address."""
REQUEST_ID_HEADER = "X-Request-ID"
WAITER_HEADER = "Blixard-Waiter"
"""Request header with the id of a job that is waiting for other jobs. ``why`` uses it to detect slot deadlocks."""
JSON = "application/json"
MSGPACK = "application/msgpack"
PROBLEM_JSON = "application/problem+json"
BLOB = "application/octet-stream"
EVENTS_TYPE = "text/event-stream"

Position = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]
"""A position in a listing, bounded so that the store and every JSON parser can represent it."""

Q = TypeVar("Q")
"""The type of a route's request body."""
R = TypeVar("R")
"""The type of a route's response body."""


class Scope(enum.StrEnum):
    READ = "read"
    SUBMIT = "submit"
    WORKER = "worker"
    ADMIN = "admin"
    """Full access to one namespace. An administrator of ``default`` is also an owner."""
    OWNER = "owner"
    """Full access to all namespaces and to the server itself."""


class AccessRole(enum.StrEnum):
    """Named sets of scopes."""

    VIEWER = "viewer"
    EDITOR = "editor"
    ADMIN = "admin"
    OWNER = "owner"
    WORKER = "worker"


ROLE_SCOPES: dict[AccessRole, tuple[Scope, ...]] = {
    AccessRole.VIEWER: (Scope.READ,),
    AccessRole.EDITOR: (Scope.READ, Scope.SUBMIT),
    AccessRole.ADMIN: (Scope.ADMIN,),
    AccessRole.OWNER: (Scope.OWNER,),
    AccessRole.WORKER: (Scope.WORKER,),
}


def role_of(scopes: Collection[Scope]) -> AccessRole | None:
    """Return the role that corresponds to these scopes, or None if there is none."""
    if Scope.OWNER in scopes:
        return AccessRole.OWNER
    if Scope.ADMIN in scopes:
        return AccessRole.ADMIN
    return next((role for role, role_scopes in ROLE_SCOPES.items() if set(role_scopes) == set(scopes)), None)


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The route takes no query parameters."""


class Pollable(Protocol):
    """A response that a caller can long-poll for."""

    @property
    def has_news(self) -> bool:
        """Whether the response ends the long poll."""
        ...


class Route(msgspec.Struct, Generic[Q, R], frozen=True, kw_only=True):
    """An operation of the HTTP API.

    ``request`` and ``reply`` are the body types: ``NoneType`` for no body, and ``bytes`` for raw content. A caller
    needs any one of ``scopes``; if it is empty, no token is required. The ``owner`` scope is always sufficient, and so
    is ``admin`` unless the route lists only ``owner``.
    """

    name: str
    summary: str
    method: str
    path: str
    request: type[Q]
    reply: type[R]
    served_by: str = ""
    """The control plane method that handles the route, such as ``limits.pause``.

    It receives the namespace, the path parameters, the body, and the query parameters as keyword arguments. If this is
    empty, the handler needs more context and is a function in ``operations`` or ``api``.
    """
    scopes: frozenset[Scope] = frozenset()
    query: type[msgspec.Struct] = NoQuery
    status: int = 200
    audit_writes: bool = True
    """Whether mutating requests are audited. Submissions are not, because each job records its submitter."""
    is_listing: bool = False
    """Whether a cluster node serves the route from its local replica and reports the staleness."""
    spans_namespaces: bool = False
    """Whether an owner may select all namespaces, to manage shared workers' tokens or read the full audit log."""
    has_msgpack: bool = False
    """Whether the bodies may also be MessagePack, which needs no Base64 for bytes."""
    example: object = None
    """An example request body for the OpenAPI document."""

    @property
    def is_audited(self) -> bool:
        return self.audit_writes and self.method not in {"GET", "HEAD"}

    def check_namespace(self, namespace: str) -> None:
        """Raise ``InvalidRequest`` if the caller selects all namespaces and the route needs a single one."""
        if namespace == ALL_NAMESPACES and not (self.spans_namespaces or Scope.WORKER in self.scopes):
            raise InvalidRequest(
                "only workers can use all namespaces", field=NAMESPACE_HEADER, hint="choose one with --namespace NAME"
            )

    def url(self, **parameters: str) -> str:
        """Return the absolute path with its parameters filled in."""
        return PREFIX + self.path.format(**{name: quote(value, safe="") for name, value in parameters.items()})


NOTHING = type(None)
READ_SCOPE = frozenset({Scope.READ})
SUBMIT_SCOPE = frozenset({Scope.SUBMIT})
WORKER_SCOPE = frozenset({Scope.WORKER})
ADMIN_SCOPE = frozenset({Scope.ADMIN})
OWNER_SCOPE = frozenset({Scope.OWNER})
