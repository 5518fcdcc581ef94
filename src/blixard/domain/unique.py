"""Unique keys, which only one job may hold at a time."""

from __future__ import annotations

import enum

import msgspec

from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_UNIQUE_SECONDS
from blixard.domain.values.json_view import JsonView
from blixard.errors import InvalidRequest

REPLACED_ERROR = "Replaced"
"""The error type of a job that was cancelled because a newer one took its key."""


class UniqueScope(enum.StrEnum):
    """How long a job holds its unique key."""

    PENDING = "pending"
    """Until a worker claims the job."""
    ACTIVE = "active"
    """Until the job finishes."""
    TIME = "time"
    """For ``seconds`` after submission, even if the job completes. Failure or cancellation releases the key."""


class UniquePolicy(enum.StrEnum):
    """What to do with a submission whose key is held by another job."""

    RETURN = "return"
    """Return the id of the existing job."""
    REPLACE = "replace"
    """Cancel and replace the existing job, but reject the submission if it is leased, or has steps or children."""
    REJECT = "reject"
    """Reject the submission."""


class Unique(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job's deduplication settings. ``key`` is unique within the namespace."""

    key: str
    scope: UniqueScope = UniqueScope.ACTIVE
    seconds: float | None = None
    policy: UniquePolicy = UniquePolicy.RETURN
    from_job: str | None = None
    """The running job that makes the submission. If the key is its own, a delayed job takes the key over and waits for
    that job's end, and an immediate one is refused. The client sets this field."""


def check_unique(unique: Unique, field: str) -> None:
    """Raise ``InvalidRequest`` if the key or its duration is invalid."""
    if not 1 <= len(unique.key) <= MAX_NAME_LENGTH or not unique.key.isprintable():
        raise InvalidRequest(
            f"invalid key {unique.key[:80]!r}: it must be 1 to {MAX_NAME_LENGTH} printable characters",
            field=f"{field}.key",
        )
    if (unique.seconds is None) != (unique.scope is not UniqueScope.TIME):
        raise InvalidRequest(
            "seconds is required with scope time, and not allowed with other scopes",
            field=f"{field}.seconds",
            hint="specify how long the key is held",
        )
    if unique.seconds is not None and not 0 < unique.seconds <= MAX_UNIQUE_SECONDS:
        raise InvalidRequest(
            f"seconds must be greater than 0 and at most {MAX_UNIQUE_SECONDS:.0f} (MAX_UNIQUE_SECONDS), got "
            f"{unique.seconds:g}",
            field=f"{field}.seconds",
        )
