"""Routes for blobs. Request and response bodies are the raw content."""

from __future__ import annotations

from blixard.protocol.route import NOTHING, Route, Scope

INPUT_HEADER = "Blixard-Input"
"""Marks an upload for new jobs. Unlike the result of a running job, it may not use the disk's reserve."""

PUT_BLOB = Route(
    name="put_blob",
    summary="Upload a blob under its SHA-256",
    method="PUT",
    path="/blobs/{digest}",
    request=bytes,
    reply=NOTHING,
    scopes=frozenset({Scope.SUBMIT, Scope.WORKER}),
    status=201,
    audit_writes=False,
)
GET_BLOB = Route(
    name="get_blob",
    summary="Download a blob by its SHA-256",
    method="GET",
    path="/blobs/{digest}",
    request=NOTHING,
    reply=bytes,
    scopes=frozenset({Scope.READ, Scope.WORKER}),
)
HEAD_BLOB = Route(
    name="head_blob",
    summary="Check whether a blob exists",
    method="HEAD",
    path="/blobs/{digest}",
    request=NOTHING,
    reply=NOTHING,
    scopes=frozenset({Scope.READ, Scope.SUBMIT, Scope.WORKER}),
)
