"""The calls with which a job publishes values."""

from __future__ import annotations

from typing import Annotated

import msgspec

from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_PUBLISHED_VALUE_BYTES, WireInt
from blixard.errors import InvalidRequest, LimitExceeded

PUBLISH_CALL = "publish"
READ_CALL = "published"
"""Call type that returns the value of one of the job's own keys."""
MARKS_CALL = "publication_marks"
"""Call type that returns ``[key, mark]`` for a page of the keys after a given one."""
MARKS_PER_PAGE = 500
MAX_MARK_LENGTH = 1_000


class Publication(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job's request to store a value. ``number`` orders the attempt's calls, and only the job reads ``mark``."""

    key: str
    value: msgspec.Raw
    number: WireInt
    mark: Annotated[str, msgspec.Meta(max_length=MAX_MARK_LENGTH)]
    types: str | None = None


def check_published_key(key: object) -> None:
    if not isinstance(key, str) or not 0 < len(key) <= MAX_NAME_LENGTH or not key.isprintable():
        message = f"a key must be a string of 1 to {MAX_NAME_LENGTH} printable characters, got {key!r:.300}"
        raise InvalidRequest(message, field="key")


def check_published_size(key: str, size: int) -> None:
    if size > MAX_PUBLISHED_VALUE_BYTES:
        raise LimitExceeded(
            f"the value of {key!r} is {size} bytes of JSON; the limit is {MAX_PUBLISHED_VALUE_BYTES} "
            "(MAX_PUBLISHED_VALUE_BYTES)",
            field="value",
            hint="publish a summary or a reference, or split the value among several keys",
        )
