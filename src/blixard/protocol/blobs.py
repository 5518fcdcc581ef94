"""Routes for blobs. The upload or download of a single blob has the raw content as its body."""

from __future__ import annotations

from typing import Annotated

import msgspec

from blixard.domain.job_io.manifest import Digest
from blixard.domain.rules.limits import MAX_BLOBS_PER_LOOKUP
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import NOTHING, Route, Scope

INPUT_HEADER = "Blixard-Input"
"""Marks an upload for new jobs. Unlike the result of a running job, it may not use the disk's reserve."""
HEARTBEAT_HEADER = "Blixard-Heartbeat"
"""Marks an upload whose sender accepts status 202 if the server needs long to store the blob.

The body of that response is a line break every second, and then ``STORED`` or a problem document.
"""
SIZE_HEADER = "Blixard-Size"
"""Marks an upload without a body, which only asks whether a blob of this many bytes would be accepted (status 204).

``HEAD`` could not return the reason for a refusal, and proxies answer ``Expect: 100-continue`` themselves.
"""
STORED = b"stored"
STORING_HEADER = "Blixard-Storing"
"""Marks an error response to ``HEAD`` if the server has received the whole blob and is still storing or copying it."""


class BlobList(msgspec.Struct, JsonView, frozen=True, forbid_unknown_fields=True):
    """The SHA-256 digests of blobs."""

    digests: Annotated[list[Digest], msgspec.Meta(max_length=MAX_BLOBS_PER_LOOKUP)]


class BlobContents(msgspec.Struct, JsonView, frozen=True):
    """The content of the first of the requested blobs. If the list is shorter than the request, ask for the rest.

    An entry is null if its blob has to be downloaded on its own, because it is large or that would report an error.
    """

    contents: list[bytes | None]


BlobsByDigest = Annotated[dict[Digest, bytes], msgspec.Meta(min_length=1, max_length=MAX_BLOBS_PER_LOOKUP)]
"""The body of ``PUT_BLOBS``, in MessagePack."""
MISSING_BLOBS = Route(
    name="missing_blobs",
    summary="List those of the given blobs that have to be uploaded",
    method="POST",
    path="/missing-blobs",
    request=BlobList,
    reply=BlobList,
    served_by="blob_access.find_missing",
    scopes=frozenset({Scope.SUBMIT}),
    audit_writes=False,
    example={"digests": ["0" * 64]},
)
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
PUT_BLOBS = Route(
    name="put_blobs",
    summary="Upload small blobs as a MessagePack map from SHA-256 to content",
    method="POST",
    path="/blobs",
    request=bytes,
    reply=NOTHING,
    scopes=PUT_BLOB.scopes,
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
READ_BLOBS = Route(
    name="read_blobs",
    summary="Download small blobs by their SHA-256",
    method="POST",
    path="/blob-contents",
    request=BlobList,
    reply=BlobContents,
    served_by="blob_access.read_small",
    scopes=GET_BLOB.scopes,
    audit_writes=False,
    has_msgpack=True,
    example={"digests": ["0" * 64]},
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
