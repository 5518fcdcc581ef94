"""Reports a step's writes, so that its job fails if an ``atomic`` block around the step holds them back."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any  # Django's hooks are untyped.

from django import db

from blixard.job.step_writes import is_write_of_step, record_write

_OUTER_BLOCKS: ContextVar[dict[str, int] | None] = ContextVar("blixard atomic blocks around a job", default=None)


def watch_job() -> None:
    """Check the steps of the job that is starting. The blocks that are open now belong to a test."""
    connections = db.connections.all(initialized_only=True)
    _OUTER_BLOCKS.set({each.alias: len(each.atomic_blocks) for each in connections})


def watch_connection(connection: Any, **_: object) -> None:
    """Receive the signal ``connection_created``, which is also sent for a reconnection."""
    if _report_write not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _report_write)  # Django removes temporary wrappers from the end.


def _report_write(execute: Callable[..., object], sql: object, params: object, many: bool, context: Any) -> object:
    if is_write_of_step(sql) and (outer := _OUTER_BLOCKS.get()) is not None:
        alias = context["connection"].alias
        # The connection is looked up again, because an inline workflow and its steps have different threads.
        record_write(alias, lambda: len(db.connections[alias].atomic_blocks) > outer.get(alias, 0))
    return execute(sql, params, many, context)
