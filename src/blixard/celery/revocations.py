"""Revocations, which are stored as jobs so that every worker can list them, even one that starts later."""

from __future__ import annotations

import datetime as dt
import time
from collections import deque
from collections.abc import Iterator
from typing import Any  # Stamps are arbitrary JSON.

import msgspec
from celery.utils.functional import maybe_list

from blixard.celery import sending
from blixard.celery.broker import Broker, iter_jobs
from blixard.celery.messages import PROCESS_MODULE, encode_argument, make_spec, read_argument
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.protocol.jobs import JobDetail, JobFilter, JobView

QUEUE = "celery.revoke"
"""Every worker serves this queue, only to complete its jobs."""
RECENT_SECONDS = 10.0


class Revocation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The tasks that must not start. ``waiting`` lists those of ``ids`` that were not running."""

    ids: list[str] = []
    waiting: list[str] = []
    stamps: dict[str, list[Any]] = {}

    def matches(self, headers: dict[str, Any]) -> bool:
        own = headers.get("stamps") or {}
        pairs = ((name, value) for name in self.stamps for value in maybe_list(own.get(name)) or ())
        return headers["id"] in self.ids or any(value in self.stamps[name] for name, value in pairs)


_recent: deque[tuple[float, Broker, Revocation]] = deque(maxlen=100)


def publish(broker: Broker, revocation: Revocation) -> None:
    payload = FunctionPayload(function=f"{PROCESS_MODULE}:revoke")
    spec = msgspec.structs.replace(make_spec(broker, QUEUE, QUEUE), payload=payload, tags=(_make_tag(broker),))
    sending.submit(spec, NewJob(arguments=encode_argument(msgspec.to_builtins(revocation))))
    _recent.append((time.monotonic() + RECENT_SECONDS, broker, revocation))


def was_just_revoked(broker: Broker, headers: dict[str, Any]) -> bool:
    """Return whether this process has revoked a task so recently that its message could overtake the revocation."""
    now = time.monotonic()
    return any(now < until and source == broker and each.matches(headers) for until, source, each in list(_recent))


def iter_since(broker: Broker, since: dt.datetime) -> Iterator[JobView]:
    return iter_jobs(JobFilter(tag=_make_tag(broker), since=since))


def read(job: JobDetail) -> Revocation:
    """Return the revocation in a job, which is empty if the job is malformed."""
    try:
        return msgspec.json.decode(read_argument(job) or "", type=Revocation)
    except msgspec.DecodeError:
        return Revocation()


def _make_tag(broker: Broker) -> str:
    return f"{broker.app}:revoke"
