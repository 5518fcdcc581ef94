"""Messages and routes for namespaces and quotas."""

from __future__ import annotations

import datetime as dt
from typing import Annotated

import msgspec

from blixard.domain.quota import Quota, Use
from blixard.domain.rules.limits import MAX_NAMESPACE_GRANTS
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import NOTHING, OWNER_SCOPE, READ_SCOPE, Route

GrantList = Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_NAMESPACE_GRANTS)]


class NamespaceView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A namespace. ``unfinished`` counts its unfinished jobs.

    If ``is_restricted`` is true, its jobs may access only ``read``, ``write`` and ``hosts`` on shared workers.
    """

    name: str
    created_at: dt.datetime | None
    is_restricted: bool
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    unfinished: int = 0
    is_closed: bool = False
    """Whether the namespace is being deleted."""
    refused: int = 0
    """After an update: the number of jobs from the last week that request more access than is now allowed."""
    refused_unfinished: int = 0
    """How many of those jobs are unfinished. They fail when a shared worker claims them."""
    is_guarded: bool = False
    """Whether only owners may request minimal isolation, or paths other than ``read`` and ``write``."""


class SetNamespaceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Set what a namespace's jobs may access on shared workers. Omitted fields are left unchanged.

    Only the `default` namespace may set ``is_restricted`` to false, which gives all its submitters full access.
    ``dry_run`` returns the result without applying it.
    """

    is_restricted: bool | None = None
    read: GrantList | None = None
    write: GrantList | None = None
    hosts: GrantList | None = None
    dry_run: bool = False


class RemoveNamespaceQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """``cancel`` cancels the namespace's unfinished jobs. Without it, such jobs prevent the deletion."""

    cancel: bool = False


class NamespaceRemoval(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Progress of a deletion. ``removed`` counts the jobs deleted by this request. Repeat it until ``done``."""

    removed: int
    done: bool


class QuotaView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A namespace's quota and its current usage."""

    namespace: str
    quota: Quota
    used: Use


NAMESPACES = Route(
    name="namespaces",
    summary="List namespaces",
    method="GET",
    path="/namespaces",
    request=NOTHING,
    reply=list[NamespaceView],
    served_by="namespaces.namespaces",
    scopes=OWNER_SCOPE,
)
ADD_NAMESPACE = Route(
    name="add_namespace",
    summary="Create a namespace (idempotent)",
    method="PUT",
    path="/namespaces/{name}",
    request=NOTHING,
    reply=NamespaceView,
    served_by="namespaces.add",
    scopes=OWNER_SCOPE,
)
SET_NAMESPACE = Route(
    name="set_namespace",
    summary="Set a namespace's permissions on shared hosts",
    method="POST",
    path="/namespaces/{name}",
    request=SetNamespaceRequest,
    reply=NamespaceView,
    served_by="namespaces.set",
    scopes=OWNER_SCOPE,
    example={"read": ["/srv/data"], "hosts": ["10.0.0.5:5432"]},
)
REMOVE_NAMESPACE = Route(
    name="remove_namespace",
    summary="Delete a namespace and all its data, one step per request",
    method="DELETE",
    path="/namespaces/{name}",
    request=NOTHING,
    reply=NamespaceRemoval,
    served_by="namespaces.remove",
    scopes=OWNER_SCOPE,
    query=RemoveNamespaceQuery,
)
SET_QUOTA = Route(
    name="set_quota",
    summary="Update a namespace's quota; omitted fields are unchanged, and 0 removes a limit",
    method="POST",
    path="/namespaces/{name}/quota",
    request=Quota,
    reply=QuotaView,
    served_by="quotas.set",
    scopes=OWNER_SCOPE,
    example={"cpus": 16, "memory_mb": 65536, "running": 50},
)
QUOTAS = Route(
    name="quotas",
    summary="Get the namespace's quota and usage, or all quotas for an owner",
    method="GET",
    path="/quotas",
    request=NOTHING,
    reply=list[QuotaView],
    scopes=READ_SCOPE,
)
