"""The published list of a job's unanswered requests."""

from __future__ import annotations

import threading
import weakref
from typing import Any  # A request's value is arbitrary JSON.

from blixard.job.context import JobContext
from blixard.job.current import current_job

REQUESTS_KEY = "requests"
_LISTS: weakref.WeakKeyDictionary[JobContext, PendingRequests] = weakref.WeakKeyDictionary()


def get_pending() -> PendingRequests:
    return _LISTS.setdefault(current_job(), PendingRequests())


class PendingRequests:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[str, dict[str, Any]] = {}

    def add(self, entries: list[dict[str, Any]]) -> None:
        with self._lock:
            self._entries |= {entry["id"]: entry for entry in entries}

    def remove(self, ids: list[str]) -> None:
        with self._lock:
            for each in ids:
                self._entries.pop(each, None)
