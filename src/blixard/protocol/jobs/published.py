"""Messages and the route for the values that a job publishes."""

from __future__ import annotations

import msgspec

from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import NOTHING, READ_SCOPE, Route


class PublishedQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Read one ``key``, waiting up to ``wait`` seconds (at most 60) for it, or else the keys that follow ``after``."""

    key: str | None = None
    wait: float = 0.0
    after: str = ""


class PublishedPage(msgspec.Struct, JsonView, frozen=True, kw_only=True, omit_defaults=True):
    """A job's published values, by key. ``ended`` is true if the job has finished."""

    id: str
    values: dict[str, msgspec.Raw]
    ended: bool
    next_after: str | None = None
    """If there are more keys, the ``after`` of the next page."""
    types: dict[str, str] = {}
    """The Python types of the values that have some."""

    @property
    def has_news(self) -> bool:
        return bool(self.values) or self.ended


PUBLISHED = Route(
    name="published",
    summary="Read the values that a job has published, optionally waiting for one",
    method="GET",
    path="/jobs/{job_id}/published",
    request=NOTHING,
    reply=PublishedPage,
    scopes=READ_SCOPE,
    query=PublishedQuery,
)
