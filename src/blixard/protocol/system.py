"""Messages and routes for health checks, metrics, pruning and `blixard store`."""

from __future__ import annotations

import msgspec

from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, OWNER_SCOPE, READ_SCOPE, SUBMIT_SCOPE, WORKER_SCOPE, Route


class Health(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The server's health. ``checks`` maps each check to ``ok`` or a problem. ``url`` is the listening address."""

    status: str
    version: str
    checks: dict[str, str] = {}
    url: str = ""


LIVE = Route(
    name="live",
    summary="Check that the server is running",
    method="GET",
    path="/health/live",
    request=NOTHING,
    reply=Health,
)
READY = Route(
    name="ready",
    summary="Check that the store is readable and writable, and that jobs are being run",
    method="GET",
    path="/health/ready",
    request=NOTHING,
    reply=Health,
)
METRICS = Route(
    name="metrics",
    summary="Get metrics in the Prometheus text format",
    method="GET",
    path="/metrics",
    request=NOTHING,
    reply=bytes,
    scopes=READ_SCOPE,
)


class ServerFeatures(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The features that the server and every node of its cluster support. Later releases add names."""

    features: list[str]


SERVER_FEATURES = Route(
    name="server_features",
    summary="List the features that the server and every node of its cluster support",
    method="GET",
    path="/features",
    request=NOTHING,
    reply=ServerFeatures,
    scopes=READ_SCOPE | SUBMIT_SCOPE | WORKER_SCOPE,
)


class PruneQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """``unused`` also deletes the text that deleted jobs have left, and unreferenced blobs less than a day old.

    With ``unless_held``, no record expires while a guard holds back automatic pruning.
    """

    unused: bool = False
    unless_held: bool = False


class PruneRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """``dry_run`` only counts, as ``GET /prune`` does."""

    dry_run: bool = False


class RemoveJobsRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Delete up to 1,000 finished jobs before their retention period ends. ``dry_run`` only lists the eligible ones.

    ``children`` also deletes the jobs that they submitted, at any depth.
    """

    ids: list[str]
    dry_run: bool = False
    children: bool = False


class RemoveJobsReply(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """The ids of the deleted jobs. The others are unfinished, are needed by other jobs, or do not exist.

    If the request includes children, ``kept`` lists those others, and the children that had to stay.
    """

    removed: list[str]
    kept: list[str] = []


REMOVE_JOBS = Route(
    name="remove_jobs",
    summary="Delete finished jobs now, with their logs and results",
    method="POST",
    path="/prune/jobs",
    request=RemoveJobsRequest,
    reply=RemoveJobsReply,
    served_by="removal.remove",
    scopes=ADMIN_SCOPE,
    example={"ids": ["job_01jd8k2m3n4p5q6r7s8t9vwxyz"]},
)
PLAN_PRUNE = Route(
    name="plan_prune",
    summary="Preview a prune without deleting anything",
    method="GET",
    path="/prune",
    request=NOTHING,
    reply=dict[str, int],
    scopes=OWNER_SCOPE,
    query=PruneQuery,
)
PRUNE = Route(
    name="prune",
    summary="Delete data past its retention period now",
    method="POST",
    path="/prune",
    request=PruneRequest,
    reply=dict[str, int],
    scopes=OWNER_SCOPE,
    query=PruneQuery,
    example={"dry_run": True},
)


class ResumeStoreQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """``release_sandboxes`` lets every sandbox that waits for a lost worker resume from its last checkpoint."""

    release_sandboxes: bool = False


class ResumeStoreReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """``was_paused`` is false if there was no hold to end."""

    was_paused: bool
    released_sandboxes: int = 0


RESUME_STORE = Route(
    name="resume_store",
    summary="Resume a restored or copied store",
    method="POST",
    path="/store/resume",
    request=NOTHING,
    reply=ResumeStoreReply,
    scopes=OWNER_SCOPE,
    query=ResumeStoreQuery,
)


class TakeOverStoreReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """Store IDs. ``owner`` is None if there is nothing to own, and ``previous_owner`` unless a bucket had one."""

    owner: str | None
    previous_owner: str | None


TAKE_OVER_STORE = Route(
    name="take_over_store",
    summary="Make this store the only one that deletes blobs from its object store",
    method="POST",
    path="/store/takeover",
    request=NOTHING,
    reply=TakeOverStoreReply,
    scopes=OWNER_SCOPE,
)
