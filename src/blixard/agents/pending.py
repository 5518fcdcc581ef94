"""The published list of a job's unanswered requests."""

from __future__ import annotations

from typing import Any  # A request's value is arbitrary JSON.

import msgspec

from blixard.domain.rules.limits import MAX_PUBLISHED_VALUE_BYTES
from blixard.errors import NotSupportedHere
from blixard.job.current import current_job

REQUESTS_KEY = "requests"
CUT_LENGTHS = (2_000, 200, 0)
Entry = dict[str, Any]


def add_pending(entries: list[Entry]) -> bool:
    """List the requests that are not listed yet. Return False if the server is too old for that."""

    def add(listed: list[Entry] | None) -> list[Entry]:
        ids = {entry["id"] for entry in listed or ()}
        return _fit([*(listed or ()), *(entry for entry in entries if entry["id"] not in ids)])

    try:
        current_job().update_published(REQUESTS_KEY, add)
    except NotSupportedHere:
        return False
    return True


def remove_pending(entries: list[Entry]) -> None:
    ids = {entry["id"] for entry in entries}

    def remove(listed: list[Entry] | None) -> list[Entry] | None:
        return listed and [entry for entry in listed if entry["id"] not in ids]

    try:
        current_job().update_published(REQUESTS_KEY, remove)
    except NotSupportedHere:  # Nothing was listed.
        return


def _fit(entries: list[Entry]) -> list[Entry]:
    """Cut the longest values until the list can be published. Its IDs matter most."""
    excess = len(msgspec.json.encode(entries)) - MAX_PUBLISHED_VALUE_BYTES
    for length in CUT_LENGTHS:
        sizes = [len(msgspec.json.encode(entry)) for entry in entries]
        for index in sorted(range(len(entries)), key=sizes.__getitem__, reverse=True):
            if excess <= 0:
                return entries
            entry = entries[index]
            text = entry["value"] if entry.get("is_cut") else msgspec.json.encode(entry["value"]).decode()
            if len(text) > length:
                entries[index] = {"id": entry["id"], "value": text[:length], "is_cut": True}
                excess -= sizes[index] - len(msgspec.json.encode(entries[index]))
    return entries
