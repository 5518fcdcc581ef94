"""The version that an edit form shows, so that saving it cannot undo a change that its user has not seen."""

from __future__ import annotations

import hashlib

import msgspec

from blixard.errors import Conflict
from blixard.server.dashboard.forms.markup import VERSION, Fields

UNCHANGED = "Nothing was changed."


def get_version(value: object) -> str:
    """Return the version of a definition, or of None for one that does not exist."""
    return hashlib.sha256(msgspec.json.encode(value)).hexdigest()[:16]


def check_version(fields: Fields, current: object, subject: str) -> None:
    """Raise ``Conflict`` if the form showed another version than ``current``."""
    if fields.get(VERSION, [get_version(current)]) != [get_version(current)]:
        raise Conflict(
            f"{subject} has changed since this form was shown, so nothing was saved",
            hint="the form now has the current values and your edits; check them, and save again",
        )
