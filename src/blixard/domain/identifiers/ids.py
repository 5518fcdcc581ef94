"""Id validation and reserved identifiers. ``new_ids`` generates ids."""

from __future__ import annotations

import re

from blixard.domain.identifiers.new_ids import IdGenerator, new_id, new_job_id, new_job_ids
from blixard.domain.rules.limits import MAX_ID_LENGTH
from blixard.errors import InvalidRequest

__all__ = [
    "DEFAULT_NAMESPACE",
    "LOCAL_SESSION",
    "RUNS_NAMESPACE",
    "RUN_LABEL",
    "SANDBOX_ID_PREFIX",
    "TURN_TAG",
    "IdGenerator",
    "check_id",
    "new_id",
    "new_job_id",
    "new_job_ids",
]

_ID = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.:-]{{0,{MAX_ID_LENGTH - 1}}}")
DEFAULT_NAMESPACE = "default"
SANDBOX_ID_PREFIX = "box_"
"""Prefix of persistent sandbox ids."""
TURN_TAG = "blixard.sandbox"
"""Tag of the job that a sandbox holds while it runs. Listings omit these jobs by default."""
RUN_LABEL = "blixard-sandboxes"
"""Label that reserves such a job for one session."""
RUNS_NAMESPACE = "(sandboxes)"
"""Has the jobs of sandboxes without limits, a fair-share key or a queue. No client can use this name."""
LOCAL_SESSION = "(local)"
"""The session of a data directory's sandbox host. It holds a lock instead of renewing its leases."""


def check_id(value: str, *, field: str = "id") -> str:
    """Return ``value`` if it is a valid id, or raise ``InvalidRequest``.

    An id consists of 1 to 255 letters, digits and ``_ . : -``, and starts with a letter, a digit or ``_``.
    """
    if not isinstance(value, str):
        raise InvalidRequest(
            f"{field} must be a string, got {value!r}", field=field, hint="pass the handle's id: handle.id"
        )
    if _ID.fullmatch(value):
        return value
    if not 1 <= len(value) <= MAX_ID_LENGTH:
        raise InvalidRequest(f"{field} must be 1 to {MAX_ID_LENGTH} characters long, got {len(value)}", field=field)
    raise InvalidRequest(
        f"invalid {field} {value!r}: use letters, digits and _ . : -, starting with a letter, digit or _",
        field=field,
    )
