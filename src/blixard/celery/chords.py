"""Lets a chord complete although one of its tasks runs twice, or is killed while it sends the chord's body."""

from __future__ import annotations

import time
from typing import Any  # The arguments of tasks are arbitrary.

from celery import Task
from celery.app.task import Context
from celery.backends.base import Backend
lazy from django_celery_results.models import ChordCounter, GroupResult

from blixard.celery.history import History

UNLOCK_TASK = "celery.chord_unlock"
SINCE_ARGUMENT = "blixard_since"
"""Tells the unlock task from when on the body may already have been sent."""
LOCK_POLL_SECONDS = 1.0


def find_repeats_since(task_name: str, kwargs: dict[str, Any], history: History) -> float | None:
    """Return the time after which an earlier run of a task may have sent its successors, if there was such a run."""
    if task_name == UNLOCK_TASK and SINCE_ARGUMENT in kwargs:
        return float(kwargs[SINCE_ARGUMENT])
    return history.created_at if history.is_redelivered else None


def protect(task: Task, request: Context, history: History) -> None:
    """Prepare to run a task of a chord's header that has ``acks_late``. It may wait for the chord's lock."""
    backend = task.backend
    if _derives_from(backend, "celery.backends.redis") and history.is_redelivered:
        _wait_for_claim(backend, request.group)
        _remove_earlier_result(backend, request)
    elif _derives_from(backend, "django_celery_results.backends.database"):
        _protect_counter(task, request, history)


def _derives_from(backend: Backend, module: str) -> bool:
    """Return whether a backend has a class from this module, whose libraries may not be installed."""
    return any(base.__module__ == module for base in type(backend).__mro__)


def _wait_for_claim(backend: Backend, group: str) -> None:
    """Wait while a process has the sole right to send the body, since that may be the one that was killed."""
    key = backend.get_key_for_group(group, ".c")
    while backend.client.get(key) not in {None, b"done", "done"}:
        time.sleep(LOCK_POLL_SECONDS)


def _remove_earlier_result(backend: Backend, request: Context) -> None:
    """Keep Celery before 5.7, which has no set of finished tasks, from counting two different results of one task."""
    results = backend.get_key_for_group(request.group, ".j")
    has_set = backend.client.exists(backend.get_key_for_group(request.group, ".d"))
    if not has_set and backend.client.type(results) in {b"zset", "zset"}:
        score = "+inf" if request.group_index is None else request.group_index
        for entry in backend.client.zrangebyscore(results, score, score):
            if backend.decode(entry)[1] == request.id:
                backend.client.zrem(results, entry)


def _protect_counter(task: Task, request: Context, history: History) -> None:
    """Replace the chord's counter with polling if the task may already have been counted."""
    app = task.app
    backend = task.backend
    counters = ChordCounter.objects.filter(group_id=request.group)
    # The counter has the only list of the header's tasks, and is deleted before the body is sent.
    if not GroupResult.objects.filter(group_id=request.group).exists():
        for counter in counters:
            counter.group_result(app).save(backend)
    header = app.GroupResult.restore(request.group, backend, app) if history.is_redelivered else None
    if header is not None:
        counters.delete()
        backend.fallback_chord_unlock(header, app.signature(request.chord), **{SINCE_ARGUMENT: history.created_at})
